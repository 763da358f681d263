"""Tests that a daemon reports how a run has ended after its trainers are gone.

A run's *phase* tells whether it is training, or has finished, was stopped or has crashed. The
daemon and the trainers are real processes, and the test asks by weightmeshctl.
"""

import json
import os
import pathlib
import subprocess
import sys
import unittest

from daemons import BUILD
from launcher.launches import eventually
from meshes import MeshTest

import weightmesh

# A trainer of nine steps. The test inserts the statement that it runs in step 4.
SCRIPT = """
import os, sys, numpy, weightmesh
mesh = weightmesh.Mesh([numpy.ones(99, "f")], sys.argv[1], socket_path=sys.argv[2])
for step in mesh.until(9):
    mesh.step()
    if step == 4:
        {}
"""


class Phases(MeshTest):
    def ask(self, *words):
        command = BUILD / "bin/weightmeshctl", f"--daemon={self.daemon.address}", *words
        return subprocess.check_output(command, text=True)

    def progress(self, run_id):
        runs = json.loads(self.ask("--output=json", "status"))["runs"]
        return next((run for run in runs if run["run_id"] == run_id), {"step": 0})

    def await_end(self, run_id):
        eventually(lambda: self.progress(run_id)["phase"] != "RUN_PHASE_TRAINING", str)
        return self.progress(run_id)

    def test_finished_stopped_and_crashed(self):
        environment = {
            **os.environ,
            "PYTHONPATH": str(pathlib.Path(weightmesh.__file__).parents[1]),
        }
        ends = {"pass": "finished", "break": "stopped", "1/0": "crashed", "os._exit(1)": "crashed"}
        for k, (line, phase) in enumerate(ends.items()):
            command = sys.executable, "-c", SCRIPT.format(line), f"end{k}", self.daemon.socket
            subprocess.run(command, env=environment, capture_output=True, check=False)
            self.await_end(f"end{k}")
            self.assertRegex(self.ask("runs"), rf"end{k} +{phase} ")
        steps = [self.progress(f"end{k}")["machines"][0]["steps"] for k in range(3)]
        self.assertEqual(steps, ["9", "5", "5"])

    def test_the_example_saves_stops_and_resumes(self):
        for k, options in enumerate(([], ["--count-steps"], ["--local-steps=auto"])):
            with self.subTest(options):
                self.stop_and_resume(f"letters{k}", options)

    def stop_and_resume(self, run_id, options):
        folder = self.new_folder()
        command = [BUILD / "bin/letter_trainer", f"--socket={self.daemon.socket}", *options]
        command += [f"--run-id={run_id}", "--replicas=2", "--rounds=200", "--result=result"]

        def start(*more):
            for k in range(2):
                words = *command, f"--replica={k}", *more
                trainer = subprocess.Popen(words, cwd=folder, stdout=subprocess.DEVNULL)
                self.addCleanup(trainer.kill)
                yield trainer

        trainers = list(start("--pace-ms=300"))
        eventually(lambda: int(self.progress(run_id)["step"]) >= 3, str)
        self.assertIn("2 of 2 replicas have saved", self.ask("checkpoint", f"--run={run_id}"))
        saves = json.loads(self.ask("--output=json", "stop", f"--run={run_id}"))["replicas"]
        self.assertEqual([each.wait() for each in trainers], [80, 80])
        self.assertEqual(self.await_end(run_id)["phase"], "RUN_PHASE_STOPPED")
        self.assertEqual([each.wait() for each in list(start("--seed=2"))], [1, 1])
        self.assertEqual([each.wait() for each in list(start())], [0, 0])
        first_round = json.loads((folder / "result").read_text())["first_round"]
        self.assertIn(first_round - 1, [int(each["step"]) for each in saves])
        self.assertFalse((folder / "letter.checkpoint").exists())


if __name__ == "__main__":
    unittest.main()
