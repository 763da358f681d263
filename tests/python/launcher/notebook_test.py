"""Tests weightmesh.launch() in a real Jupyter kernel, and runs the example notebook.

launch() starts a daemon for a trainer that runs in the notebook's own process. That daemon must
survive the stop button and cells that run again, and must end with the kernel.
"""

import json
import os
import re
import shlex
import signal
import unittest

from daemons import CHECKOUT
from launcher.jobs import TRAINER, JobTest
from launcher.launcher_test import FIRST, TOKEN
from launcher.launches import PATIENCE_SECONDS, descendants, eventually, lives, read_process
from machine import needs

from jupyter_client.manager import KernelManager

TRAINS = """
model = {"origin": numpy.zeros(64, "f4"), "training": numpy.zeros(64, "f4")}
mesh = weightmesh.Mesh(model)
while not mesh.step().arrived: pass
print("origin", model["origin"][0], flush=True)
"""


class Notebook(JobTest):
    def setUp(self):
        super().setUp()
        files = {"ip": f"{self.folder}/ipc", "connection_file": f"{self.folder}/kernel.json"}
        self.kernel = KernelManager(transport="ipc", **files)
        environment = self.environment(HOME=str(self.folder), OMP_NUM_THREADS="1")
        self.kernel.start_kernel(env=environment, cwd=self.folder)
        self.addCleanup(self.kernel.shutdown_kernel, now=True)
        self.connect()

    def connect(self):
        self.client = self.kernel.blocking_client()
        self.client.start_channels()
        self.addCleanup(self.client.stop_channels)
        self.client.wait_for_ready(PATIENCE_SECONDS)
        self.cell("import numpy, os, time, weightmesh")

    def cell(self, code, error=None, stop_at=None):
        """Runs a cell, and returns its output or the text of the expected `error`.

        The stop button is pressed when the output contains `stop_at`.
        """
        texts = []

        def take(message):
            texts.append(message["content"].get("text", ""))
            if stop_at and stop_at in texts[-1]:
                self.kernel.interrupt_kernel()

        reply = self.client.execute_interactive(
            code, output_hook=take, timeout=PATIENCE_SECONDS, stop_on_error=False
        )["content"]
        self.assertEqual(reply.get("ename"), error, (reply.get("evalue"), texts))
        return reply["evalue"] if error else "".join(texts)

    def children(self):
        return descendants(self.kernel.provisioner.pid)

    def test_a_cell_joins_stops_and_runs_again_and_the_daemon_ends_with_the_kernel(self):
        first = self.launch(*FIRST, "--max-restarts=1", TRAINER, "--origin=7")
        line = first.line_for_others()
        joins = f"weightmesh.launch({shlex.join(line)!r}){TRAINS}"
        self.cell(f"{joins}while True: mesh.step()", "KeyboardInterrupt", stop_at="origin")
        children = self.children()
        self.assertEqual(len(children), 2)
        self.assertNotIn(first.token(), "".join(read_process(pid, "cmdline") for pid in children))
        origin = f"origin {first.events('mixed')[-1]['origin']}"
        self.assertIn(origin, self.cell(joins.replace("zeros", "ones")))
        self.assertEqual(self.children(), children)

        self.kernel.restart_kernel()
        eventually(lambda: not any(map(lives, children)), lambda: children)
        self.connect()
        self.cell(f"weightmesh.launch('{first.token()}@{line[5]}')")
        self.assertIn(origin, self.cell(TRAINS.replace("zeros", "ones")))

    def test_a_killed_kernel_leaves_nothing_although_its_fork_lives(self):
        self.cell(f"weightmesh.launch({shlex.join(FIRST)!r})")
        children = self.children()
        self.cell("if os.fork() == 0: time.sleep(600); os._exit(0)")
        (fork,) = set(self.children()) - set(children)
        self.addCleanup(os.kill, fork, signal.SIGKILL)
        os.kill(self.kernel.provisioner.pid, signal.SIGKILL)
        self.assert_nothing_stays(children)

    def test_a_wait_can_be_stopped_and_each_failure_names_its_cause(self):
        def launch(line, *more):
            return self.cell(f"weightmesh.launch({line!r})", *more)

        nobody = f"--join {TOKEN}@127.0.0.1:{self.port}"
        launch(nobody, "KeyboardInterrupt", "Trying for")
        self.assertEqual(self.children(), [])
        self.assertIn("The job has ended", launch(f"{nobody} --join-seconds 1", "RuntimeError"))
        self.assertIn("is damaged", launch("5a@127.0.0.1", "ValueError"))
        self.assertIn("one replica", launch("--local 2", "ValueError"))
        self.assertIn("whole number", launch("--replicas x", "ValueError"))
        self.assertIn("weightmesh.launch()", self.cell(TRAINS, "ValueError"))
        self.assert_nothing_stays()

    def test_the_first_machine_keeps_its_job_until_that_has_ended(self):
        def begin():
            said = self.cell(f"job = weightmesh.launch({shlex.join(FIRST)!r})")
            self.assertNotRegex(said, "[0-9a-f]{64}")  # the notebook's file keeps this output
            return re.search(r"weightmesh run (.*) train.py", said)[1]

        invitation = begin()
        self.assertEqual(begin(), invitation)
        other = self.launch(*invitation.split(), TRAINER, "--steps=5")
        self.cell(f"{TRAINS}for _ in mesh.until(5): mesh.step()")
        self.assert_ends(other, 0)
        eventually(lambda: begin() != invitation, other.errors)  # the daemon tells it by its tick
        self.cell("assert mesh.status == 'left'")

        earlier = self.children()
        self.cell(f"weightmesh.launch({shlex.join([*FIRST, 'other.py'])!r})")
        self.assertFalse(any(map(lives, earlier)))
        begin()
        os.kill(self.children()[0], signal.SIGKILL)
        begin()
        children = self.children()
        self.cell("job.finish(); job.finish(); assert 'WEIGHTMESH_SOCKET' not in os.environ")
        self.assert_nothing_stays(children)

    @needs("module:torch")
    def test_the_example_trains_with_the_script_of_the_readme(self):
        notebook = json.loads((CHECKOUT / "client/python/examples/notebook.ipynb").read_text())
        cells = ["".join(c["source"]) for c in notebook["cells"] if c["cell_type"] == "code"]
        readme = (CHECKOUT / "README.md").read_text(encoding="utf-8")
        folder = self.new_folder()
        (folder / "train.py").write_text(re.search(r"(?ms)^```python\n(.*?)^```", readme)[1])
        self.assertIn('"--replicas 2"', cells[0])
        said = self.cell(cells[0].replace("--replicas 2", shlex.join(FIRST)))  # on loopback
        words = re.search(r"    weightmesh run (.*)", said)[1].split()
        other = self.launch(*words, cwd=folder, OMP_NUM_THREADS="1")
        said += "".join(map(self.cell, cells[1:]))
        self.assert_ends(other, 0)
        self.assertGreater(float(re.search(r"accuracy ([\d.]+)%", other.output())[1]), 95)
        self.assertIn(other.output().strip(), said)
        self.assertNotRegex(
            said + other.errors(), "[Ww]arning|alone|do not sync|(lost|unreachable) machine"
        )
        self.assertEqual(self.children(), [])


if __name__ == "__main__":
    unittest.main()
