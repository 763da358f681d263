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

    def test_long_and_accented_names_reach_other_machines(self):
        daemons = self.daemon, self.start_daemon(f"--seed={self.daemon.address}")

        def enter(k):
            options = {"socket_path": daemons[k].socket, "replicas_min": 2}
            return self.mesh({"w": numpy.zeros(5000, "f")}, f"r{k}", **options)

        first, second = (self.enterContext(mesh) for mesh in in_threads(enter, 0, 1))
        names = ["train/perplexité", "x" * 62 + "a", "x" * 62 + "b"]
        with self.assertNoLogs("weightmesh", "WARNING"):
            for value, name in enumerate(names):
                first.report(name, value)
        self.repeat(lambda: [second.reported(name) for name in names], until=[0, 1, 2].__eq__)

    def test_a_metric_beyond_the_limits_is_skipped_with_one_warning_for_each_reason(self):
        mesh = self.enterContext(self.mesh({"w": numpy.zeros(5000, "f")}, "lone"))
        mesh.report("loss", 1)
        bad = ["x" * 64, "loss\0b", "a\u202eb", "\udcff", "", *(f"m{k}" for k in range(30))]
        with self.assertLogs("weightmesh", "WARNING") as logs:
            for name in bad * 2:
                mesh.report(name, 2)
        reasons = "longer than 63 bytes", r"'loss\\x00b'.*control", "empty", "'m15'.*at most 16"
        for line, reason in zip(logs.output, reasons, strict=True):
            self.assertRegex(line, reason)
        self.repeat(lambda: mesh.reported("m14"), until=lambda mean: mean == 2)
        self.assertEqual(mesh.reported("loss"), 1)
        self.assertIsNone(mesh.reported("loss\0b"))


class Names(MeshTest):
    def test_a_nul_is_refused(self):
        weights = numpy.zeros(5000, "f")
        for what, model, name, options in (
            ("run_id", {"w": weights}, "r", {"run_id": "a\0b"}),
            ("replica_name", {"w": weights}, "a\0b", {}),
            ("socket_path", {"w": weights}, "r", {"socket_path": f"{self.daemon.socket}\0b"}),
            ("tensor", {"a\0b": weights}, "r", {}),
        ):
            with self.subTest(what), self.assertRaisesRegex(ValueError, f"{what}.*NUL"):
                self.mesh(model, name, **options).leave()

    def test_a_bidirectional_override_is_refused(self):
        for name, run_id in ("a\u202eb", "job"), ("r", "a\u202eb"):
            with self.assertRaisesRegex((ValueError, RuntimeError), r"a\\xe2\\x80\\xae.*invisible"):
                self.mesh({"w": numpy.zeros(5000, "f")}, name, run_id=run_id).leave()
        self.assertNotIn("\u202e", self.daemon.log.read_text())


if __name__ == "__main__":
    unittest.main()
