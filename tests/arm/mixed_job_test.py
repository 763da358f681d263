"""Tests that aarch64 and native machines train one model together, and end with equal bits.

Three real launchers on loopback run the C++ example trainer with "auto". Two use the ARM build
under qemu-user, which build.sh must have made first.
"""

import json
import os
import pathlib
import sys
import tempfile
import unittest

ROOT = pathlib.Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "tests/python"))

from launcher.launches import Launch  # noqa: E402

ARM, NATIVE = ROOT / "build/arm/emulated", ROOT / "build/release/bin"


class MixedJob(unittest.TestCase):
    def launch(self, name, programs, role):
        environment = {**os.environ, "PYTHONPATH": str(ROOT / "client/python")}
        environment.update(WEIGHTMESH_PROGRAMS=str(programs), TMPDIR=str(self.folder))
        command = [sys.executable, "-B", "-m", "weightmesh", "run", "--address=127.0.0.1", *role]
        command += [programs / "letter_trainer", "--optimizer=adamw", "--local-steps=auto"]
        command += ["--rounds=60", "--pace-ms=700", "--consensus=1e-6"]
        command += [f"--weights={name}.weights", f"--result={name}.json"]
        launch = Launch(self.folder, command, env=environment, cwd=self.folder)
        self.addCleanup(launch.kill)
        return launch

    def test_all_learn_and_end_with_equal_bits(self):
        self.folder = pathlib.Path(self.enterContext(tempfile.TemporaryDirectory()))
        first = self.launch("a", ARM, ["--replicas=3", f"--log-file={self.folder}/log"])
        joins = first.join_options()
        for launch in first, self.launch("b", NATIVE, joins), self.launch("c", ARM, joins):
            self.assertEqual(launch.wait(), 0, launch)
        self.assertIn("TLS: this daemon is peer", (self.folder / "log").read_text())
        self.assertEqual(len({(self.folder / f"{name}.weights").read_bytes() for name in "abc"}), 1)
        self.assertGreater(json.loads((self.folder / "a.json").read_text())["accuracy"], 0.7)


if __name__ == "__main__":
    unittest.main()
