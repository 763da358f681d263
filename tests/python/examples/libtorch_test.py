"""Tests the C++ example for libtorch, by the two commands in client/docs/examples.md.

The first builds it, and the second runs it under `weightmesh run`. The commands are read from that
page, so that the manual cannot go stale.
"""

import re
import shlex
import subprocess
import sys
import unittest

from daemons import BUILD, CHECKOUT
from launcher.launcher_test import LauncherTest

PAGE = (CHECKOUT / "client/docs/examples.md").read_text(encoding="utf-8")
BLOCK = re.search(r"(?s)## libtorch\n.*?```sh\n(.*?)```", PAGE)[1]
BUILD_LINE, RUN_LINE = (shlex.split(line, comments=True) for line in BLOCK.splitlines())


class Libtorch(LauncherTest):
    def test_the_replicas_learn_one_model_and_need_their_daemon(self):
        (self.folder / "client").symlink_to(CHECKOUT / "client")
        environment = self.environment(PYTHON=sys.executable, WEIGHTMESH_BUILD=str(BUILD))
        subprocess.run(BUILD_LINE, cwd=self.folder, env=environment, check=True)

        launch = self.weightmesh(*RUN_LINE[1:], cwd=self.folder)
        self.assert_ends(launch, 0)
        first, second = re.findall(r"accuracy ([\d.]+)%", launch.output())
        self.assertEqual(first, second)
        self.assertGreater(float(first), 95)
        self.assertNotRegex(launch.errors(), "same batches|no global average|has shared nothing")

        environment.update(WEIGHTMESH_RUN_ID="a", WEIGHTMESH_SOCKET=f"{self.folder}/missing")
        alone = subprocess.run([self.folder / "train"], env=environment, capture_output=True)
        self.assertEqual((alone.returncode, alone.stdout), (1, b""))
        self.assertIn(b"/missing", alone.stderr)


if __name__ == "__main__":
    unittest.main()
