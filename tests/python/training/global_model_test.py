"""Tests local_steps="auto", in which the replicas share one global model, with a real daemon.

Each replica trains on its own, and sends its difference from the global model in background
*exchanges*. The outer optimizer applies their mean, amplified by its momentum (the *gain*). The
*wire* is the number format in which weights cross the network. MeshTest starts a real daemon, and
its `train` runs work(mesh, model) on one thread per replica. `self.clock` is a fake clock, by which
a replica times its steps.
"""

from __future__ import annotations

import threading
import unittest
from concurrent.futures import ThreadPoolExecutor

import numpy

from meshes import SECONDS_MAX, MeshTest


GLOBAL = {"local_steps": "auto", "start_step": 0}


def model():
    return {"w": numpy.ones((96, 64), "f"), "norm.running_var": numpy.ones(64, "f")}


class GlobalModel(MeshTest):
    def test_noisy_replicas_gain_and_end_with_one_model_that_keeps_its_zeros(self):
        def work(mesh, own):
            chance = numpy.random.default_rng(mesh.seed)
            for step in mesh.until(200):
                own["w"] += 1e-4 * (1 + 5 * chance.standard_normal((96, 64), "f"))
                if step >= 100:
                    own["w"][::2] *= 0  # prunes every second row
                own["norm.running_var"] *= chance.uniform(0.8, 1, 64)
                self.clock.seconds += 1000  # so long a step makes any link seem fast
                mesh.step()
                self.assertGreater(own["norm.running_var"].min(), 0)
            return mesh.consensus()

        models = [model() for _ in range(4)]
        self.assertEqual(self.train(models, work, **GLOBAL), [True] * 4)
        for other in models[1:]:
            numpy.testing.assert_equal(other, models[0])
        self.assertFalse(models[0]["w"][::2].any())
        self.assertGreater(models[0]["w"][1::2].mean() - 1, 1.5 * 200 * 1e-4)

    def test_a_joiner_gets_the_global_model(self):
        first, late = model(), model()
        first["w"] *= numpy.arange(64)
        with self.mesh(first, "first", **GLOBAL) as mesh, self.meanwhile(mesh.step):
            self.mesh(late, "late", **GLOBAL).leave()
        numpy.testing.assert_equal(late, first)

    def test_a_joiner_uses_the_given_outer_step_before_its_own_first_step(self):
        given = {"outer_rate": 1, "outer_momentum": 0.5, "wire": "fp32", **GLOBAL}
        given["round_deadline_ms"] = 20  # the others go on without the joiner
        has_begun, has_joined, has_gained = (threading.Event() for _ in range(3))

        def work(mesh, own):
            has_begun.set()
            while not has_joined.is_set():
                mesh.step()
            first_step = mesh.steps

            def step():
                own["w"] += 1
                self.clock.seconds += 1000
                mesh.step()
                # The given momentum doubles the training, also where the joiner is the owner. The
                # default would add nothing to updates that agree. The other may be 200 steps ahead.
                if own["w"].min() > 1.25 * (mesh.steps - first_step + 200):
                    has_gained.set()

            self.repeat(step, until=lambda _: has_gained.is_set())

        models = [{"w": numpy.ones((96, 64), "f")} for _ in range(3)]
        with ThreadPoolExecutor() as pool:
            training = pool.submit(self.train, models[:2], work, **given)
            self.assertTrue(has_begun.wait(SECONDS_MAX))
            try:
                late = self.mesh(models[2], "late", replicas_min=2, **given)
            finally:
                has_joined.set()
            with late:
                training.result()

    def test_a_checkpoint_sees_the_global_model_and_leaves_the_weights(self):
        def work(mesh, own):
            own["w"] += 1
            self.assertEqual(mesh._training.global_copy()(own["w"]).mean(), 1)
            address, read = own["w"].ctypes.data, mesh._replica.read_global
            for wrong in (97 * 64, 1, address), (1, 2**64 - 1, address), (0, 1, 0):
                self.assertRaisesRegex(ValueError, "6208 parameters", read, *wrong)
            return own["w"].mean(), mesh.consensus(), own["w"].mean()

        self.assertEqual(self.train([model(), model()], work, **GLOBAL), [(2, True, 2)] * 2)

    def test_a_bandwidth_makes_exchanges_rarer(self):
        def work(mesh, own):
            for _ in mesh.until(400):
                own["w"] += 1
                self.clock.seconds += 10
                mesh.step()
            return mesh._replica.look().bytes_sent / 400, mesh.consensus()

        for sent, agreed in self.train([model(), model()], work, bandwidth_mbit=2e-4, **GLOBAL):
            self.assertTrue(agreed)
            # 200 bit/s allow 250 bytes in a step of 10 s.
            self.assertTrue(125 < sent < 275, sent)

    def test_a_replica_that_is_behind_does_not_wait_for_the_link(self):
        def work(mesh, own):
            # Only a short loop over `until` waits, here for about 20 exchanges.
            for _ in mesh.until(40) if mesh.replica_name.endswith("0") else range(41):
                own["w"] += 1
                mesh.step()
            return mesh._replica.look().bytes_sent * 4 / own["w"].size

        models = [{"w": numpy.ones(2**20, "f")} for _ in range(2)]
        self.assertLess(self.train(models, work, bandwidth_mbit=0.5, **GLOBAL)[0], 3)

    def test_a_bandwidth_that_cannot_hold_is_refused(self):
        for wrong in {"bandwidth_mbit": -1, **GLOBAL}, {"bandwidth_mbit": 5, "local_steps": 30}:
            with self.assertRaisesRegex(ValueError, "bandwidth_mbit must be positive, and needs"):
                self.mesh(model(), "r", **wrong)

    def test_the_wire_gives_the_bits_and_outer_values_give_the_gain(self):
        def work(mesh, own):
            for _ in mesh.until(200):
                own["w"] += 2 if mesh.replica_name.endswith("1") else 1  # 300 in all, on average
                self.clock.seconds += 1000
                mesh.step()
            return mesh._replica.look().bits, mesh.consensus(), own["w"].mean() / 300

        given = {"outer_rate": 1, "outer_momentum": 0.5, "peers": 1, "fragments": 3, **GLOBAL}
        for wire, bits in ("fp32", 32), ("mod8", 8), ("mod4", 4):
            *found, gain = self.train([model(), model()], work, run_id=wire, wire=wire, **given)[0]
            self.assertEqual(found, [bits, True])
            self.assertAlmostEqual(gain, 2, delta=0.1)


if __name__ == "__main__":
    unittest.main()
