"""Tests Mesh.consensus when replicas call it at different steps, too often, or not at all.

It must average the replicas that are there, bring them to one step, and lose no training.

A *consensus* is an exact average (the *mean*) of all replicas' weights. A large mean is computed in
several *windows*, one part of the model at a time. MeshTest starts a real daemon, and its `train`
runs work(mesh, model) on one thread per replica.
"""

import functools
import tempfile
import threading
import time
import unittest
from pathlib import Path
from typing import Any
from unittest import mock

import numpy

from meshes import SECONDS_MAX, MeshTest, Scheduler, in_threads

STREAMS = {"local_steps": 6, "fragments": 3, "local_steps_from": 0}


def models(count):
    return [{"w": numpy.linspace(-1000, 1000, 3000, dtype=numpy.float32)} for _ in range(count)]


def step(mesh, model, scheduler=None):
    """Takes a step that adds 1 to the weights on average, so that they count the training."""
    model["w"] += 2 * numpy.random.default_rng([mesh.seed, mesh.steps]).random(3000, numpy.float32)
    if scheduler:
        scheduler.step()
    mesh.step()


def train(mesh, model, stop):
    for _ in mesh.until(stop):
        step(mesh, model)


def agree(mesh, model, **options):
    """Calls a consensus. Returns its success, and the step and a hash of the weights after it."""
    return mesh.consensus(**options), mesh.steps, hash(model["w"].tobytes())


def agree_at(mesh, model, stop):
    train(mesh, model, stop)
    return agree(mesh, model)


class Meetings(MeshTest):
    def in_each_mode(self, count, work):
        for k, options in enumerate(({}, {"wire": "bf16"}, STREAMS)):
            yield self.train(models(count), work, run_id=f"run {k}", **options)

    def test_one_call_too_many_shifts_no_later_one(self):
        def work(mesh, model):
            stops = [20, 60, 120] if mesh.replica_name == "r0" else [60, 120]
            return [agree_at(mesh, model, stop) for stop in stops]

        for odd, one, other in self.in_each_mode(3, work):
            self.assertEqual([result[:2] for result in one], [(True, 60), (True, 120)])
            self.assertEqual((other, odd), (one, [one[0], *one]))

    def test_one_call_too_few_shifts_no_later_one(self):
        def work(mesh, model):
            stops = [120] if mesh.replica_name == "r0" else [60, 120]
            return [agree_at(mesh, model, stop) for stop in stops]

        for odd, one, other in self.in_each_mode(3, work):
            self.assertEqual([result[:2] for result in one], [(True, 60), (True, 120)])
            self.assertEqual((other, odd), (one, one[1:]))

    def test_those_who_are_there_average_when_the_wait_ends(self):
        there, over = threading.Barrier(4), threading.Barrier(4)

        def work(mesh, model):
            train(mesh, model, 12)
            there.wait(SECONDS_MAX)
            result = mesh.replica_name != "r0" and agree(mesh, model, timeout=2)
            over.wait(SECONDS_MAX)
            return result or agree(mesh, model)

        with self.assertLogs("weightmesh") as log:
            for late, *results in self.in_each_mode(4, work):
                self.assertEqual((late[0], results[0][0], len(set(results))), (False, True, 1))
        self.assertIn("holds 3 replicas of the run's 4", "".join(log.output))

    def test_a_mean_that_has_begun_outlasts_the_timeout(self):
        def work(mesh, model):
            before = model["w"][0]

            def stall(*unused):
                """In the second of the mean's three windows."""
                if model["w"][0] != before:
                    time.sleep(max(0, end - time.monotonic()))

            mesh._waiting.touch = stall
            there.wait(SECONDS_MAX)
            end = time.monotonic() + 3.2
            return mesh.consensus(timeout=3), set(numpy.unique(model["w"]))

        there = threading.Barrier(2)
        pair = [{"w": numpy.full(2_250_000, value, "f4")} for value in (0, 2)]
        self.assertEqual(self.train(pair, work, init="own", **STREAMS), [(True, {1})] * 2)

    def test_one_that_has_trained_on_returns_to_the_step_of_the_run(self):
        def work(k, options):
            (model,), scheduler, seen = models(1), Scheduler(), []
            options = {"replicas_min": 3, "state": {"s": scheduler}, **options}
            with self.mesh(model, f"r{k}", run_id=str(len(options)), **options) as mesh:
                for number in mesh.until(10**9):
                    if k > 0 and number == 12:
                        self.assertTrue(mesh.consensus(timeout=2))
                    if k == 0 and seen and number < seen[-1]:
                        ends.append(number + 60)
                    seen.append(number)
                    self.assertLess(len(seen), 100 * SECONDS_MAX, "r0 has not returned")
                    time.sleep(0.01)  # a join takes half a second of steps
                    step(mesh, model, scheduler)
                    if ends and mesh.steps >= ends[0]:
                        break
                return agree(mesh, model), scheduler.last_epoch, seen

        for options in {}, STREAMS:
            ends = []
            results = in_threads(functools.partial(work, options=options), 0, 1, 2)
            for result, count, _ in results:
                self.assertEqual((result, result[:2]), (results[0][0], (True, count)))
            self.assertLess(max(numpy.diff(results[1][2])), 16)

    def test_a_second_call_averages_what_has_changed(self):
        def work(mesh, model):
            train(mesh, model, 12)
            results = [agree(mesh, model), agree(mesh, model)]
            model["w"][7] = int(mesh.replica_name[1])
            return results, mesh.consensus(), model["w"][7]

        for results in self.in_each_mode(2, work):
            for (first, second), agreed, value in results:
                self.assertEqual((first[0], first, agreed, value), (True, second, True, 0.5))

    def test_schedulers_follow_the_step_of_the_result(self):
        def work(k):
            (model,), scheduler, calls_at = models(1), Scheduler(), [5, 30, 30, 30, 45][k]
            with self.mesh(model, f"r{k}", replicas_min=5, state={"s": scheduler}) as mesh:
                for _ in mesh.until(60):
                    step(mesh, model, scheduler)
                    if mesh.steps == calls_at:
                        result, calls_at = agree(mesh, model), None
                return result, mesh.consensus(), scheduler.last_epoch

        ((result, *end),) = set(in_threads(work, *range(5)))
        self.assertEqual([*result[:2], *end], [True, 30, True, 60])

    def test_a_loop_that_outlasts_the_run_leaves_its_last_file_alone(self) -> None:
        def work(mesh: Any, model: Any) -> bool:
            path = folder / mesh.run_id
            for turn in range(60):
                if turn == 20 and mesh.replica_name == "r0":
                    self.assertTrue(mesh.consensus())  # the others' consensus at step 60
                    have_saved.wait()
                    files[path] = path.read_bytes()
                step(mesh, model)
            agreed = bool(mesh.save(path))
            if mesh.replica_name != "r0":
                have_saved.wait()
            return agreed

        have_saved = threading.Barrier(3, timeout=SECONDS_MAX)
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        files: dict[Path, bytes] = {}
        for run_id, options in ("gossip", {}), ("auto", {"local_steps": "auto"}):
            results = self.train(models(3), work, run_id=run_id, **options)
            self.assertEqual(results, [False, True, True])
            self.assertTrue((folder / run_id).read_bytes() == files[folder / run_id])
            self.assertTrue((folder / f"{run_id}.alone-r0").exists())

    def test_it_keeps_the_outer_momentum(self):
        def progress(every, **options):
            def work(mesh, model):
                for stop in range(every, 601, every):
                    train(mesh, model, stop)
                    self.assertTrue(mesh.consensus())
                return model["w"].mean()

            options.update(local_steps=30, fragments=10, local_steps_from=0)
            return self.train(models(2), work, run_id=f"{every} {options}", **options)[0]

        for wire in "fp32", "mod4":
            undisturbed = progress(600, wire=wire)
            self.assertGreater(undisturbed, 1.4 * 600, "the outer step has no gain")
            for every in 100, 20:
                self.assertAlmostEqual(progress(every, wire=wire) / undisturbed, 1, delta=0.03)

    def test_a_joiner_is_served_during_the_mean(self):
        has_begun, has_joined = threading.Event(), threading.Event()

        def stall(*unused):
            """In the second of the mean's two windows."""
            if weights["a"][0] == 1:
                has_begun.set()
                self.assertTrue(has_joined.wait(SECONDS_MAX))

        def work(name):
            options = {**STREAMS, "replicas_min": 2, "init": "own", "round_deadline_ms": 500}
            self.assertTrue(name != "c" or has_begun.wait(SECONDS_MAX))
            with self.mesh({"w": weights[name]}, name, **options) as mesh:
                if name == "c":
                    has_joined.set()
                    return bool(weights[name].all())
                if name == "a":
                    mesh._waiting.touch = stall
                return mesh.consensus()

        weights = {name: numpy.full(1_500_000, 2 if name == "b" else 0, "f4") for name in "abc"}
        self.assertEqual(in_threads(work, *"abc"), [True] * 3)

    def test_either_survivor_of_two_is_the_run_and_is_told(self):
        with mock.patch("daemons.PATIENT", "--detection-target-ms=5000"):
            near = self.start_daemon()
            far = self.start_daemon(f"--seed={near.address}")

        def enter(place):
            run, name = place
            socket = (near if name == run else far).socket
            return self.mesh(*models(1), name, run_id=run, replicas_min=2, socket_path=socket)

        meshes = [self.enterContext(mesh) for mesh in in_threads(enter, "aa", "bb", "ab", "ba")]
        far.kill()
        for mesh in meshes[:2]:
            with self.assertLogs("weightmesh") as log:
                self.assertTrue(mesh.consensus())
            self.assertIn("holds one replica of the run's 2", "".join(log.output))


if __name__ == "__main__":
    unittest.main()
