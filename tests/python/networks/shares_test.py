"""Tests a job of four machines, one of which has a slow uplink.

That machine syncs less often, but all of its training must still reach the model.

The machines are network namespaces with real launchers. A machine's *gain* is the fraction of its
training that the final model contains. The 4-bit format sends only each weight's low bits, so it
works only while replicas differ by less than its *reach*.
"""

import functools
import json
import os
import pathlib
import secrets
import sys
import unittest

import numpy

from daemons import BUILD, CHECKOUT, DaemonTest
from launcher.launches import Launch, eventually
from machine import needs

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))

from machines import Machines, address  # noqa: E402

COUNT = 4
# The trainer. Each step adds 0.001 to the machine's own column, and noise to all, so a column shows
# what has arrived from that machine. It waits for the test before the final exact average.
TRAINER = """
import json, os, sys, time, numpy, weightmesh
folder, (own, rows, steps, options) = sys.argv[1], map(json.loads, sys.argv[2:])
chance = numpy.random.default_rng(own)
weights = numpy.ones((rows, 4), "f")
noise = 1e-3 * chance.standard_normal((2 * rows, 4), "f")
pulls = []
with weightmesh.Mesh({"w": weights}, round_deadline_ms=60_000, **options) as mesh:
    for _ in range(steps):
        weights += noise[chance.integers(rows) :][:rows]
        weights[:, own] += 1e-3
        time.sleep(0.02)
        pulls.append(mesh.step().arrived)
    open(f"{folder}/trained-{own}", "w").close()
    while not os.path.exists(f"{folder}/go"):
        time.sleep(0.05)
    sent = lambda: int(open("/sys/class/net/wire/statistics/tx_bytes").read())
    before, sent_before = weights.copy(), sent()
    assert mesh.consensus()
print(json.dumps({
    "pulls": sum(pulls[steps // 2 :]),
    "models_sent": (sent() - sent_before) / weights.nbytes,
    "steps_apart": float(1000 * abs(weights - before).mean(0).max()),
    "gains": (4000 * (weights.mean(0, "d") - 1) / steps).tolist(),
}))
"""


@needs("networks")
class SlowUplink(DaemonTest):
    def train(self, rows, steps, **options):
        """Returns the result of the slow machine."""
        folder, machines = self.new_folder(), self.enter_machines(Machines(COUNT, mbit=0))
        machines.set_rates(COUNT - 1, receive_mbit=1000, send_mbit=8)
        (folder / "train.py").write_text(TRAINER)
        environment = {
            **{k: v for k, v in os.environ.items() if not k.startswith(("SLURM", "LOCAL_RANK"))},
            "PYTHONPATH": str(pathlib.Path(weightmesh.__file__).parents[1]),
            "TMPDIR": str(folder),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            "WEIGHTMESH_TOKEN": secrets.token_hex(32),
        }

        def start(k, *words):
            command = [sys.executable, "-m", "weightmesh", *words]
            return Launch(folder, command, functools.partial(machines.start, k), env=environment)

        launches = []
        for k in range(COUNT):
            role = f"--join={address(0)}" if k else f"--replicas={COUNT}"
            words = map(json.dumps, (k, rows, steps, options))
            launches.append(start(k, "run", role, folder / "train.py", folder, *words))
        eventually((folder / "trained-0").exists, launches[0].__str__)
        status = start(0, "status")
        self.assertEqual(status.wait(), 0, status)
        self.assertRegex(status.output(), r"takes part in 1 of \d+ exchanges: its link was")
        (folder / "go").touch()
        for launch in launches:
            self.assertEqual(launch.wait(), 0, launch)
            self.assertNotRegex(launch.errors(), "same batches|far more|wire's reach|jumped")
        fast, *_, slow = (json.loads(each.output().splitlines()[-1]) for each in launches)
        self.assertLess(slow["pulls"], 0.6 * fast["pulls"])
        self.assertLess(slow["models_sent"], 1.3)
        return slow

    def test_all_of_its_training_is_in_the_model(self):
        slow = self.train(rows=30_000, steps=100)
        numpy.testing.assert_allclose(slow["gains"], 1, atol=0.05)

    def test_it_stays_within_the_reach_of_four_bits(self):
        streams = {"local_steps": 2, "fragments": 2, "wire": "mod4", "peers": 2}
        slow = self.train(rows=250_000, steps=400, **streams, local_steps_from=0)
        self.assertLess(slow["steps_apart"], 60)  # it would be 300 without any averaging
        self.assertGreater(min(slow["gains"]), 0.8)

    def test_its_long_moves_are_no_jumps_for_the_outer_step_without_fragments(self):
        slow = self.train(rows=30_000, steps=300, local_steps=3, local_steps_from=0)
        self.assertGreater(min(slow["gains"]), 0.95)


if __name__ == "__main__":
    unittest.main()
