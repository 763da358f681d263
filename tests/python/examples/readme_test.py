"""The manual's scripts and the README's line for one machine, as they stand, in an empty folder.

With WEIGHTMESH_TEST_INSTALLED it tests the `weightmesh` in PATH, as tests/wheel/installed.sh does.
"""

import os
import re
import shlex
import sys
import unittest

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import Launch

import torch

README = (CHECKOUT / "README.md").read_text(encoding="utf-8")
FROM_DDP = (CHECKOUT / "client/docs/from-ddp.md").read_text(encoding="utf-8")
LINE = shlex.split(re.search(r"(?m)^weightmesh run --local .*", README)[0], comments=True)


class Readme(DaemonTest):
    def launch(self, folder):
        command = LINE
        environment = {k: v for k, v in os.environ.items() if not k.startswith("SLURM")}
        if not os.environ.get("WEIGHTMESH_TEST_INSTALLED"):
            command = sys.executable, "-m", *LINE
            environment["PYTHONPATH"] = str(CHECKOUT / "client/python")
            environment["WEIGHTMESH_PROGRAMS"] = str(BUILD / "bin")
        launch = Launch(self.new_folder(), command, cwd=folder, env=environment)
        self.addCleanup(launch.kill)
        return launch

    def test_all_replicas_learn_one_model_and_save_it(self):
        launch = self.check_script(README)
        self.assertRegex(launch.errors(), "training begins\nweightmesh: saved .* 300 to model.pt\n")
        self.assertNotIn("is_writer", launch.errors())

    @unittest.skipUnless(hasattr(torch.amp, "GradScaler"), "needs PyTorch 2.3")
    def test_so_does_the_script_for_those_who_come_from_ddp(self):
        self.check_script(FROM_DDP)

    def check_script(self, page):
        folder = self.new_folder()
        script = re.search(r"(?ms)^```python\n(.*?)^```", page)[1]
        (folder / LINE[-1]).write_text(script, encoding="utf-8")
        launch = self.launch(folder)
        self.assertEqual(launch.wait(), 0, launch)

        accuracies = re.findall(r"accuracy ([\d.]+)%", launch.output())
        self.assertEqual(len(accuracies), int(LINE[LINE.index("--local") + 1]), launch)
        self.assertEqual(len(set(accuracies)), 1, launch)
        self.assertGreater(float(accuracies[0]), 95, launch)
        self.assertNotRegex(launch.errors(), "same batches|replaced|alone|no consensus|Warning")
        self.assertNotRegex(launch.errors(), "calls of|too short|reach|is slower")
        self.assertIn("0.weight", torch.load(folder / "model.pt")["model"])
        return launch


if __name__ == "__main__":
    unittest.main()
