"""Mesh(local_steps=...): which steps exchange, and what the outer optimizer makes of an exchange."""
import threading
import time
import unittest

import numpy

from meshes import MeshTest, in_threads

SHAPE = (40, 16)


def start():
    """The initial weights, equal on all replicas."""
    return numpy.random.default_rng(1).standard_normal(SHAPE, numpy.float32)


def update(replica, step):
    """What an optimizer step on the data of this replica adds to the weights."""
    return 0.1 * numpy.random.default_rng([replica, step]).standard_normal(SHAPE, numpy.float32)


class Exchanging(MeshTest):
    def run_two(self, steps, **options):
        """Trains two replicas. Returns for each a list of (weights, Round) after each step."""
        models = [{"w": start()}, {"w": start()}]

        def work(mesh, model):
            replica = 0 if model is models[0] else 1
            history = []
            for step in range(steps):
                model["w"] += update(replica, step)
                done = mesh.step()
                history.append((model["w"].copy(), done))
            return history

        return self.train(models, work, **options)

    def test_without_momentum_it_is_a_plain_exchange_bit_for_bit(self):
        plain = self.run_two(6, run_id="plain")
        outer = self.run_two(
            6, run_id="outer", local_steps=1, local_steps_from=0, outer_momentum=0, outer_rate=1
        )
        for expected, got in zip(plain, outer):
            for (one, _), (other, done) in zip(expected, got):
                self.assertGreater(done.arrived, 0)
                self.assertEqual(one.tobytes(), other.tobytes())

    def test_the_weights_follow_the_formula(self):
        steps, first, every, momentum, rate = 14, 2, 3, 0.8, 0.7
        histories = self.run_two(
            steps, local_steps=every, local_steps_from=first, outer_momentum=momentum, outer_rate=rate
        )
        x = [start().astype(float), start().astype(float)]
        slow = velocity = None  # equal on both, because two replicas always meet at their mean
        for step in range(steps):
            x = [x[k] + update(k, step) for k in range(2)]
            exchanges = step < first or (step - first) % every == every - 1
            if exchanges:
                mean = (x[0] + x[1]) / 2
                if step >= first:
                    change = slow - mean
                    velocity = momentum * velocity + change
                    mean = slow - rate * (change + momentum * velocity)
                slow, velocity = mean, 0 if velocity is None else velocity
                x = [mean, mean]
            for k in range(2):
                weights, done = histories[k][step]
                self.assertEqual(done.arrived > 0, exchanges, f"step {step}")
                numpy.testing.assert_allclose(weights, x[k], atol=1e-5, err_msg=f"step {step}")


    def test_a_consensus_is_that_of_the_outer_weights(self):
        """The formula is linear, so all replicas get what an exchange at this step would have given."""
        models = [{"w": start()}, {"w": start()}]

        def work(mesh, model):
            model["w"] += update(0 if model is models[0] else 1, 0)
            mesh.step()
            return mesh.consensus(epsilon=1e-12)

        options = dict(local_steps=20, local_steps_from=0, outer_momentum=0.5, outer_rate=0.7)
        self.assertEqual(self.train(models, work, **options), [True, True])
        change = -(update(0, 0) + update(1, 0)) / 2
        for model in models:
            expected = start() - 0.7 * (change + 0.5 * change)
            numpy.testing.assert_allclose(model["w"], expected, atol=1e-5)

    def test_a_replica_without_others_trains_as_without_a_mesh(self):
        weights = start()
        with self.mesh({"w": weights}, "r", local_steps=2, local_steps_from=0) as mesh:
            for step in range(5):
                weights += update(0, step)
                mesh.step()
            mesh.consensus()
        expected = start()
        for step in range(5):
            expected += update(0, step)
        self.assertEqual(weights.tobytes(), expected.tobytes())


class ComingAndGoing(MeshTest):
    OPTIONS = dict(local_steps=5, local_steps_from=3)

    def assert_exchanges_with_the_others(self, mesh):
        """They exchange after step 3, and then after every fifth. Returns four more rounds."""
        self.repeat(mesh.step, until=lambda done: done.segments)
        self.assertEqual(mesh.steps % 5, 3)
        rounds = [mesh.step() for _ in range(20)]
        self.assertEqual([r.segments > 0 for r in rounds], [False, False, False, False, True] * 4)
        return rounds[4::5]

    def test_a_replica_that_joins_meets_the_others_at_their_exchanges(self):
        weights = {"w": start()}
        first = self.mesh(weights, "first", **self.OPTIONS)
        for _ in range(20):
            first.step()
        weights["w"][:] = 7
        self.repeat(first.step, until=lambda done: done.round)  # a joiner pulls what was published
        late = {"w": start()}
        with first, self.meanwhile(first.step), self.mesh(late, "late", **self.OPTIONS) as joined:
            for done in self.assert_exchanges_with_the_others(joined):
                self.assertEqual(done.arrived, done.segments)
            # The outer optimizer has not taken the jump to the run's weights for progress.
            numpy.testing.assert_array_equal(late["w"], 7)

    def test_after_a_standstill_it_begins_again_with_the_weights_of_the_others(self):
        def enter(name):
            mesh = self.mesh({"w": start()}, name, replicas_min=2, round_deadline_ms=100, **self.OPTIONS)
            for _ in range(18):
                mesh.step()
            return mesh

        began = time.monotonic()
        first, stands = in_threads(enter, "first", "stands")
        # The daemon cuts off a replica that has stood still for a second and for 16 steps.
        time.sleep(1.5 + 2 * (time.monotonic() - began))
        for _ in range(40):
            first.step()
        with first, self.meanwhile(first.step), stands:
            self.repeat(stands.step, until=lambda done: done.rejoined)
            self.assert_exchanges_with_the_others(stands)


class Disagreeing(MeshTest):
    def test_a_replica_with_another_beginning_is_refused(self):
        with self.mesh({"w": start()}, "first", local_steps=5, local_steps_from=3):
            with self.assertRaisesRegex(RuntimeError, "local_steps_from=4"):
                self.mesh({"w": start()}, "other", local_steps=5, local_steps_from=4)
            with self.assertRaisesRegex(RuntimeError, "local_steps_from=3"):
                self.mesh({"w": start()}, "plain")

    def test_late_weights_are_told_once_with_the_cure(self):
        models = [{"w": start()}, {"w": start()}]
        is_late = threading.Event()

        def work(mesh, model):
            if model is models[1]:
                is_late.wait()
            for _ in range(3):
                mesh.step()
            is_late.set()

        options = dict(local_steps=1, local_steps_from=0, round_deadline_ms=100)
        with self.assertLogs("weightmesh") as logged:
            self.train(models, work, **options)
        told = [line for line in logged.output if "longer round_deadline_ms" in line]
        self.assertIn("came too late", told[0])
        self.assertLessEqual(len(told), 2)  # each replica once


class Mistakes(MeshTest):
    def test_the_message_names_the_argument(self):
        cases = [
            (dict(local_steps_from=30), "set local_steps, too"),
            (dict(local_steps=30, local_steps_from=0, mode="overlap"), "mode='lockstep'"),
            (dict(local_steps=30, local_steps_from=0, mode="async"), "mode='lockstep'"),
            (dict(local_steps=0, local_steps_from=0), "local_steps is 0"),
            (dict(local_steps=2, local_steps_from=-1), "local_steps_from is -1"),
            (dict(local_steps=2, local_steps_from=0, outer_momentum=1), "outer_momentum is 1"),
            (dict(local_steps=2, local_steps_from=0, outer_rate=0), "outer_rate is 0"),
        ]
        for options, text in cases:
            with self.subTest(text), self.assertRaisesRegex(ValueError, text):
                self.mesh({"w": start()}, "r", **options)


if __name__ == "__main__":
    unittest.main()
