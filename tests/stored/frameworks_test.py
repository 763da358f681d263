"""Tests that Lightning and transformers resume trainings that earlier releases have interrupted.

Each sample is the working folder of scripts/framework_job.py after a SIGTERM in step 5.
"""

import sys
import unittest

from stored_samples import SCRIPTS, copy_sample, read_json

from launcher.launcher_test import LauncherTest
from launcher.launches import Launch


class Markers(LauncherTest):
    def assert_resumes(self, sample):
        folder = copy_sample(sample, self.new_folder())
        stopped = read_json(folder / "notes.json")["after"]
        self.assertEqual(stopped["step"], 5)
        socket = self.start_daemon().socket
        command = sys.executable, SCRIPTS / "framework_job.py", socket, folder.name
        launch = Launch(self.folder, command, cwd=folder, env=self.environment())
        self.addCleanup(launch.kill)
        self.assert_ends(launch, 0)
        notes = read_json(folder / "notes.json")
        self.assertEqual(notes["before"], {"step": 6, "values": stopped["values"]})
        self.assertEqual(notes["after"]["step"], 9)
        self.assertEqual(list(folder.glob("out/.weightmesh-stopped-*")), [])

    def test_the_same_script_continues_with_the_stored_weights_and_optimizer(self):
        for revision in "719d23ef", "4624cc8e":
            for framework in "lightning", "transformers":
                with self.subTest(revision=revision, framework=framework):
                    self.assert_resumes(f"{revision}/{framework}")


if __name__ == "__main__":
    unittest.main()
