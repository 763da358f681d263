"""Tests Mesh over links so slow that a model takes seconds to send. No case asserts a speed.

The replicas are processes, with real daemons in rate-limited network namespaces. In a *round*, a
replica *pulls* a peer's weights in slices (*segments*), and averages (*mixes*) those that arrive
before the deadline. A *consensus* is an average of all replicas, which a reduction *tree* can
compute exactly.
"""

import multiprocessing
import sys
import time

import numpy
from daemons import CHECKOUT, DaemonTest
from machine import needs

import weightmesh

sys.path.insert(0, str(CHECKOUT / "client/python/examples"))
sys.path.insert(0, str(CHECKOUT / "tests/bench/links"))

from machines import Machines  # noqa: E402
from replicas import run_replicas  # noqa: E402

MBIT = 16
# Only a test that fails reaches these limits.
RUN_SECONDS_MAX = 120
MIXING_SECONDS_MAX = 60


def initial_weights(k, link_seconds):
    """Returns random weights that take `link_seconds` to send, in a separate range for each k."""
    count = int(link_seconds * MBIT * 1e6 / 32)
    return numpy.random.default_rng(k).random(count, numpy.float32) + 2 * k


@needs("networks")
class SlowLink(DaemonTest):
    def train(self, models, work, **options):
        """Returns work(mesh, weights) for each replica. `models` has their weights by name."""
        names = list(models)

        def run(k):
            weights = models[names[k]]
            with weightmesh.Mesh(
                {f"w{index}": part for index, part in enumerate(numpy.split(weights, 20))},
                run_id="slow",
                replica_name=names[k],
                replicas_min=len(names),
                socket_path=machines.socket(k),
                **options,
            ) as mesh:
                return work(mesh, weights)

        machines = self.enter_machines(Machines(len(names), MBIT))
        machines.start_daemons()
        results = run_replicas(run, len(names), RUN_SECONDS_MAX)
        self.sent_bytes = sum(map(machines.sent_bytes, range(len(names))))
        return results

    def assert_every_weight_gets_mixed(self, **options):
        # Trains until every weight has changed. A replica that is done goes on, to serve the other.
        done = {name: multiprocessing.Event() for name in "ab"}

        def work(mesh, weights):
            first = weights.copy()
            end = time.monotonic() + MIXING_SECONDS_MAX
            while time.monotonic() < end and not all(each.is_set() for each in done.values()):
                time.sleep(0.01)  # stands for the computation of a step
                if mesh.step().rejoined:
                    return "replaced, not mixed"
                if (weights != first).all():
                    done[mesh.replica_name].set()
            return float((weights != first).mean())

        models = {name: initial_weights(k, link_seconds=2) for k, name in enumerate("ab")}
        mixed_shares = self.train(models, work, init="own", **options)
        self.assertEqual(mixed_shares, [1, 1])

    def test_the_start_is_an_exact_copy_and_a_whole_round_arrives(self):
        # The replica with the lowest name neither starts first nor is at the seed.
        models = {name: initial_weights(k, link_seconds=7) for k, name in enumerate("bac")}
        expected = models["a"].tobytes()

        def work(mesh, weights):
            is_copy = weights.tobytes() == expected
            weights += ord(mesh.replica_name)
            return is_copy, mesh.step()

        for is_copy, done in self.train(models, work):
            self.assertTrue(is_copy)
            self.assertGreater(done.segments, 0)
            self.assertEqual(done.arrived, done.segments)

    def test_equal_initial_weights_are_not_sent(self):
        weights = initial_weights(0, link_seconds=3)
        statuses = self.train({"a": weights, "b": weights}, lambda mesh, _: mesh.status)
        self.assertEqual(statuses, ["training", "training"])
        self.assertLess(self.sent_bytes, weights.nbytes / 20)

    def test_a_short_deadline_starves_no_weight(self):
        self.assert_every_weight_gets_mixed(round_deadline_ms=800)

    def test_a_consensus_under_a_short_deadline_means_equal_models(self):
        # Only the last weights differ, so a round may see nothing but equal segments.
        models = {name: initial_weights(0, link_seconds=2) for name in "ab"}
        models["b"][-1000:] += 1
        (a_agreed, a), (b_agreed, b) = self.train(
            models,
            lambda mesh, weights: (mesh.consensus(epsilon=1e-6, timeout=60), weights),
            init="own",
            round_deadline_ms=1600,
        )
        self.assertEqual((a_agreed, b_agreed), (True, True))
        # Each model is at most the root of epsilon away from the average.
        self.assertLessEqual(numpy.linalg.norm(a - b), 2e-3)

    def test_a_tree_that_has_begun_outlasts_the_timeout(self):
        there = multiprocessing.Barrier(2)

        def work(mesh, weights):
            there.wait(RUN_SECONDS_MAX)
            return mesh.consensus(timeout=3), weights.tobytes()

        # The first of the tree's two rounds moves half of the model.
        models = {name: initial_weights(k, link_seconds=7) for k, name in enumerate("ab")}
        a, b = self.train(models, work, init="own", round_deadline_ms=60_000)
        self.assertEqual((a[0], b[0], a[1] == b[1]), (True, True, True))

    def test_async_mixes_pulls_that_outlive_many_steps(self):
        # A segment takes 0.5 s, which is up to 50 steps.
        self.assert_every_weight_gets_mixed(mode="async", segments=4)
