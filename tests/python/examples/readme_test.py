"""Runs the README's commands in their order, in one folder that looks like a clone.

Other tests run its lines for the installation, the tests and Slurm. With WEIGHTMESH_TEST_INSTALLED
this tests the `weightmesh` in PATH, as tests/wheel/installed.sh does.

The launchers are real, and one loopback host plays all machines. Each command must succeed without
a warning, and print what the README shows. All replicas must reach the same accuracy.
"""

import os
import re
import shlex
import sys
import unittest

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import Launch
from manual.pages import Page, missing_lines, record

import torch

WARNINGS = "same batches|replaced|alone|no consensus|Warning|calls of|too short|reach|is slower"


def words_of(line):
    return shlex.split(line, comments=True)


class ExampleTest(DaemonTest):
    def setUp(self):
        self.clone = self.new_folder()
        (self.clone / "client").symlink_to(CHECKOUT / "client")

    def launch(self, command, folder=None):
        environment = {k: v for k, v in os.environ.items() if not k.startswith("SLURM")}
        environment.update(OMP_NUM_THREADS="1", XDG_STATE_HOME=str(self.new_folder()))
        if not os.environ.get("WEIGHTMESH_TEST_INSTALLED"):
            command = sys.executable, "-m", *command
            environment["PYTHONPATH"] = f"{CHECKOUT}/client/python:{CHECKOUT}/tests/python"
            environment["WEIGHTMESH_PROGRAMS"] = str(BUILD / "bin")
        launch = Launch(self.new_folder(), command, cwd=folder or self.clone, env=environment)
        self.addCleanup(launch.kill)
        return launch

    def assert_succeeds(self, launch):
        self.assertEqual(launch.wait(), 0, launch)
        record(launch)
        self.assertNotRegex(launch.errors(), WARNINGS)

    def assert_one_model(self, replicas, *launches):
        for launch in launches:
            self.assert_succeeds(launch)
        accuracies = re.findall(r"accuracy ([\d.]+)%", "".join(x.output() for x in launches))
        self.assertEqual(accuracies, accuracies[:1] * replicas, launches[0])
        self.assertGreater(float(accuracies[0]), 95, launches[0])
        self.assertIn("0.weight", torch.load(self.clone / "model.pt")["model"])

    def assert_letters_are_learned(self, launch):
        self.assert_succeeds(launch)
        self.assertGreater(float(re.search(r"epoch 5: .* ([\d.]+)%", launch.output())[1]), 90)


class Readme(ExampleTest):
    def test_its_commands_work_in_their_order(self):
        page = Page("README.md")
        while page.left:
            if page.left[0][0] == "python":
                (self.clone / "train.py").write_text(page.take("python"), encoding="utf-8")
                continue
            lines = [x for x in page.take("sh").splitlines() if x.startswith("weightmesh ")]
            if any("--join" in line for line in lines):
                self.run_on_two_machines(*map(words_of, lines))
                continue
            for command in map(words_of, lines):
                launch = self.run_on_one_machine(command)
                output = str(launch).replace("with nccl", "with gloo")  # on a machine with a GPU
                self.assertEqual(missing_lines(page.take("text"), output), [], launch)
        for file in "letters.pt", "model.pt":
            self.assertTrue((self.clone / file).exists())

    def run_on_one_machine(self, command):
        launch = self.launch(command)
        if "--ddp" in command:
            self.assert_letters_are_learned(launch)
        else:
            self.assert_one_model(int(command[command.index("--local") + 1]), launch)
            self.assertRegex(launch.errors(), "begins\nweightmesh: saved .* 300 to model.pt\n")
            self.assertNotIn("is_writer", launch.errors())
        return launch

    def run_on_two_machines(self, first_command, second_command):
        """The first machine still has the finished checkpoint of the command before."""
        first = self.launch([*first_command[:2], "--address=127.0.0.1", *first_command[2:]])
        printed = first.line_for_others()
        _, file, _, address = first.join_options()
        shown = [{file: "FILE", address: "HOST:PORT"}.get(x, x) for x in printed]
        self.assertEqual(shown, second_command)
        other_clone = self.new_folder()
        (other_clone / "train.py").symlink_to(self.clone / "train.py")
        self.assert_one_model(2, first, self.launch(printed, other_clone))
        self.assertIn("training begins", first.errors())

    def test_so_does_the_script_for_those_who_come_from_ddp(self):
        page = Page("client/docs/from-ddp.md")
        (self.clone / "train.py").write_text(page.take("python"), encoding="utf-8")
        command = words_of(page.take("sh"))
        self.assert_one_model(int(command[command.index("--local") + 1]), self.launch(command))


if __name__ == "__main__":
    unittest.main()
