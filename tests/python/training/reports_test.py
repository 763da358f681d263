"""Tests that values from Mesh.report travel between real daemons, to scripts and to operators.

A script reports a number, such as its loss, and `Mesh.reported` gives the mean over the live
replicas. weightmeshctl and `weightmesh status` show the same means.
"""

import json
import math
import re
import subprocess
import unittest
import urllib.request

import numpy
from daemons import BUILD
from meshes import MeshTest, in_threads

from weightmesh.launcher.status import _describe_reports

# A name that needs escaping in the output.
ODD_NAME = '<b>"a\\'


class Reports(MeshTest):
    def test_each_machine_has_the_mean_of_the_live_replicas(self):
        first = self.start_daemon(f"--seed={self.daemon.address}", http="127.0.0.1:0")
        daemons = first, self.daemon, self.start_daemon(f"--seed={self.daemon.address}")

        def enter(k):
            options = {"socket_path": daemons[k].socket, "replicas_min": 3, "run_id": "job"}
            return self.mesh({"w": numpy.zeros(5000, "f")}, f"r{k}", **options)

        def await_loss(mesh, mean):
            self.repeat(lambda: mesh.reported("loss"), until=lambda now: str(now) == str(mean))

        def stats(*options):
            command = BUILD / "bin/weightmeshctl", f"--daemon={first.address}", *options, "stats"
            return subprocess.check_output(command, text=True)

        meshes = [self.enterContext(mesh) for mesh in in_threads(enter, 0, 1, 2)]
        self.assertIsNone(meshes[0].reported("loss"))
        meshes[1].report(ODD_NAME, 5)
        for mesh, loss in zip(meshes, (1, 2, 6)):
            mesh.report("loss", loss)
        for mesh in meshes:
            await_loss(mesh, 3.0)
        self.assertEqual(meshes[0].reported(ODD_NAME), 5)
        self.assertIsNone(meshes[0].reported("accuracy"))

        def train(mesh):
            """The means lie in shared memory next to the ring of commands, so fill that ring."""
            return {mesh.step() and mesh.reported("loss") for _ in range(40)}

        self.assertEqual(in_threads(train, *meshes), [{3}] * 3)

        self.assertRegex(stats(), r"\njob +loss +3 +3\n")
        url = re.search(r"(http://\S+) shows the mesh", first.log.read_text())[1]
        fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
        with fetch(f"{url}/metrics") as answer:
            metrics = answer.read().decode()
        self.assertIn('weightmesh_run_reported_mean{run="job",name="loss"} 3\n', metrics)
        self.assertIn('weightmesh_run_reported_replicas{run="job",name="<b>\\"a\\\\"} 1\n', metrics)

        meshes[2].report("loss", math.nan)
        await_loss(meshes[0], math.nan)
        lines = list(_describe_reports(json.loads(stats("--output=json")), "job"))
        self.assertEqual(lines[1], "  loss nan, the mean of 3 replicas")

        daemons[2].kill()
        await_loss(meshes[0], 1.5)
        meshes[1].leave()
        await_loss(meshes[0], 1.0)
        self.assertIsNone(meshes[1].reported("loss"))


if __name__ == "__main__":
    unittest.main()
