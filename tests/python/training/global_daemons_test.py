"""Tests local_steps="auto" across several daemons: network paths, restarts and status output.

With local_steps="auto", all replicas share a *global model*. Each sends its *update* (its weights
minus that model) for a slice of the model, a *segment*, to the replica that *owns* the segment. The
owner combines the updates into an *outer step*, and broadcasts it. These messages travel as
datagrams ("parcels" in one test's name), over any transport (*path*). The daemons are real, and the
replicas are threads.
"""

from __future__ import annotations

import contextlib
import json
import re
import socket
import subprocess
import time
import unittest
import urllib.request

import numpy

from daemons import BUILD
from launcher.launches import eventually
from meshes import MeshTest, in_threads

from weightmesh.launcher import status

PARAMETERS = 512 * 256


def ctl(daemon, *words):
    command = BUILD / "bin/weightmeshctl", f"--daemon={daemon.address}", *words
    return subprocess.check_output(command, text=True)


def ask(daemon, question):
    return json.loads(ctl(daemon, "--output=json", question))


class GlobalDaemons(MeshTest):
    def follower(self, *options, **more):
        return self.start_daemon(f"--seed={self.daemon.address}", *options, **more)

    @contextlib.contextmanager
    def training(self, daemons, staying=None):
        """Trains a replica on each daemon meanwhile. Then the first `staying` must agree."""
        models = [{"w": numpy.ones((512, 256), "f")} for _ in daemons]
        options = {"local_steps": "auto", "start_step": 0, "replicas_min": len(daemons)}

        def enter(k):
            return self.mesh(models[k], f"r{k}", socket_path=daemons[k].socket, **options)

        def step(k):
            time.sleep(0.02)
            self.clock.seconds += 0.02
            models[k]["w"][k::3] += 1e-4
            meshes[k].step()

        meshes = [self.enterContext(mesh) for mesh in in_threads(enter, *range(len(daemons)))]
        with contextlib.ExitStack() as stack:
            for k in range(len(daemons)):
                stack.enter_context(self.meanwhile(lambda k=k: step(k)))
            self.await_owners(len(daemons))
            yield
        self.assertTrue(all(in_threads(lambda mesh: mesh.consensus(), *meshes[:staying])))
        in_threads(lambda mesh: mesh.leave(), *meshes)
        for other in models[1:staying]:
            numpy.testing.assert_equal(other, models[0])
        self.assertGreater(models[0]["w"][1::3].mean(), 1)

    def await_owners(self, count, daemon=None):
        """Waits until `count` replicas own the whole model, and their updates enter it."""

        def have_settled():
            rows = [each["info"] for each in ask(daemon or self.daemon, "topology")["replicas"]]
            parts = [row["global_part"] for row in rows if "global_part" in row]
            owned = [int(part["owned_parameters"]) for part in parts if int(part["updates"]) > 50]
            return sum(owned) == PARAMETERS and numpy.count_nonzero(owned) == count

        eventually(have_settled, lambda: ctl(daemon or self.daemon, "topology"))

    def test_parcels_take_each_path(self):
        for path in "tcp", "stream":
            with self.subTest(path):
                self.daemon = self.start_daemon(f"--paths={path}")
                with self.training([self.daemon, self.follower(f"--paths={path}")]):
                    (link,) = ask(self.daemon, "links")["links"]
                self.assertEqual(link["transport"], path)
                self.assertGreater(int(link["bytes_received"]), PARAMETERS / 4)

    def test_two_machines_that_cannot_be_dialed_share_it_through_a_relay(self):
        hidden = []
        for _ in range(2):
            closed = self.enterContext(socket.socket())
            closed.bind(("127.0.0.1", 0))
            advertise = f"--advertise=127.0.0.1:{closed.getsockname()[1]}"
            hidden.append(self.follower("--paths=stream", advertise))
        with self.training(hidden):
            self.assertIn(f"relay {self.daemon.address}", ctl(hidden[0], "links"))

    def test_a_replica_owns_again_after_a_restart_and_nothing_after_a_drain(self):
        folder = self.new_folder()
        daemons = [self.daemon, self.follower(folder=folder), self.follower()]
        with self.training(daemons, staying=2):
            daemons[1].kill()
            self.await_owners(3, self.follower(folder=folder))
            ctl(daemons[2], "drain")
            self.await_owners(2)

    def test_operators_see_the_owners(self):
        other = self.follower(http="127.0.0.1:0")
        page = re.search(r"(http://\S+) shows the mesh", other.log.read_text())[1]
        fetch = urllib.request.build_opener(urllib.request.ProxyHandler({})).open
        with self.training([self.daemon, other]):
            row = r"r1 +50.0 % +[1-9]\d* +[24] +[1-9]\d+ +\d+ +\d+"
            self.assertRegex(ctl(self.daemon, "topology"), row)
            self.assertRegex(ctl(other, "stats"), row)
            self.assertRegex(ctl(other, "runs"), rf"global model +- +- +- .* {PARAMETERS} +- ")
            with fetch(f"{page}/metrics") as answer:
                metrics = answer.read().decode()
            for line in r"owned_ratio\S+ 0.5\n", r"updates_total\S+ [1-9]":
                self.assertRegex(metrics, f"\nweightmesh_{line}")
            self.repeat(
                lambda: ask(other, "stats")["replicas"][0], lambda own: own["consensus_distance"]
            )
            topology = ask(self.daemon, "topology")
            head, _, cells = status._describe_machines(topology, {"links": []}, {self.id()})
            self.assertEqual(dict(zip(head, cells))["OWNS"], "50.0 %")


if __name__ == "__main__":
    unittest.main()
