"""Tests that the outer optimizer does no harm when a script prunes, clamps or resets weights.

Each case has two replicas of NumPy arrays, with fragments and without.

*Local steps* are the optimizer steps between two syncs of a weight. At each sync, the *outer step*
applies momentum to the averaged change of the weights, as in DiLoCo. It must not mistake a script's
edit for progress and amplify it. With *fragments*, each round syncs only one part of the model,
while the trainer computes. The replicas are threads of the test, attached to a real daemon.
"""

from __future__ import annotations

import unittest
from typing import Any, Callable

import numpy

from meshes import MeshTest

SIZE = 1200
BLOCKING = {"local_steps": 12, "local_steps_from": 0}
STREAMING = {**BLOCKING, "fragments": 6, "wire": "mod4"}
# Outer settings that the user gives. Without them the library chooses, and may back off.
GIVEN = {"outer_rate": 0.55, "outer_momentum": 0.85}
MODES = [
    {**BLOCKING, "run_id": "blocking"},
    {**STREAMING, "run_id": "streaming"},
    {**BLOCKING, **GIVEN, "run_id": "blocking-given"},
    {**STREAMING, **GIVEN, "run_id": "streaming-given"},
]

Script = Callable[[Any, int], None]


def noise(*seed: int, size: Any = SIZE) -> Any:
    return numpy.random.default_rng(seed).standard_normal(size, numpy.float32)


class Changes(MeshTest):
    """Training is noise and a slow drift. A script changes the weights after each step."""

    def run_two(
        self, script: Script, steps: int, options: dict[str, Any], trained: Any = lambda _: 1
    ) -> Any:
        """Returns the weights after a consensus. `trained` gives the mask of a step's update."""

        def work(mesh: Any, model: Any) -> Any:
            for step in range(1, steps + 1):
                update = noise(step, int(mesh.replica_name[1:])) + 0.3 * noise(0, 2)
                model["w"] += 1e-3 * update * trained(step)
                script(model["w"], step)
                mesh.step()
            script(model["w"], steps + 1)
            self.assertTrue(mesh.consensus())
            return model["w"]

        return self.train([{"w": noise(0)}, {"w": noise(0)}], work, **options)[0]

    def test_pruned_weights_stay_zero(self) -> None:
        pruned = abs(noise(0)) < 0.05  # so small that pruning them is no jump

        def prune(weights: Any, step: int) -> None:
            if step == 101:
                weights[pruned] = 0

        for options in MODES:
            with self.subTest(options["run_id"]):
                weights = self.run_two(prune, 150, options, lambda step: step <= 100 or ~pruned)
                self.assertEqual(list(weights == 0), list(pruned))

    def test_pruning_is_no_fault_however_small_the_steps_are(self) -> None:
        pruned = noise(3) < 0

        def prune(weights: Any, step: int) -> None:
            if step == 101:
                weights[pruned] = 0

        def trained(step: int) -> Any:
            return 0.01 * (step <= 100 or ~pruned)

        for options in [*MODES[:2], {"wire": "mod8", "run_id": "mod8"}]:
            with self.subTest(options["run_id"]):
                weights = self.run_two(prune, 150, options, trained)
                self.assertEqual(list(weights == 0), list(pruned))

    def test_a_reset_is_neither_amplified_nor_undone(self) -> None:
        changed = noise(0) + 0.3 * noise(1)

        def reset(weights: Any, step: int) -> None:
            if step == 101:
                weights[:] = changed

        for options in MODES:
            with self.subTest(options["run_id"]):
                with self.assertLogs("weightmesh") as logs:
                    weights = self.run_two(reset, 150, {**options, "wire": "fp32"})
                self.assertLess(abs(weights - changed).max(), 0.25)
                self.assertEqual(
                    sum("w has changed by far more" in line for line in logs.output), 2
                )

    def test_weights_that_are_set_just_before_the_consensus_are_its_result(self) -> None:
        def restore(weights: Any, step: int) -> None:
            if step == 102:
                weights[:] = 0.8 * noise(0)

        for options in MODES:
            with self.subTest(options["run_id"]):
                weights = self.run_two(restore, 101, options)
                numpy.testing.assert_allclose(weights, 0.8 * noise(0), atol=1e-5)

    def test_clamped_weights_end_within_their_bounds(self) -> None:
        def clamp(weights: Any, step: int) -> None:
            if step <= 120:
                weights.clip(-0.5, 0.25, out=weights)

        for options in MODES:
            with self.subTest(options["run_id"]):
                weights = self.run_two(clamp, 120, options)
                self.assertEqual((weights.min(), weights.max()), (-0.5, 0.25))

    def test_a_layer_that_is_frozen_later_stops(self) -> None:
        seen = []

        def watch(weights: Any, step: int) -> None:
            if step == 145:
                seen.append(weights.copy())

        for options in MODES:
            with self.subTest(options["run_id"]):
                weights = self.run_two(watch, 200, {**options, "wire": "fp32"}, lambda t: t <= 100)
                numpy.testing.assert_allclose(weights, seen[-1], atol=1e-6)

    def test_statistics_are_only_averaged(self) -> None:
        names = "bn.running_var", "bn/moving_mean", "batch_stats/bn/var"

        def work(mesh: Any, model: Any) -> Any:
            for _ in range(60):
                for value in model.values():
                    value += 0.01
                mesh.step()
            return model

        for options in MODES[2:]:
            with self.subTest(options["run_id"]):
                models = [{name: noise(0, size=60) for name in ("w", *names)} for _ in range(2)]
                model = self.train(models, work, **options)[0]
                self.assertGreater((model["w"] - noise(0, size=60)).min(), 0.7)
                for name in names:
                    numpy.testing.assert_allclose(model[name], noise(0, size=60) + 0.6, atol=1e-4)


class Factorization:
    """Sparse embeddings with Adam, at a learning rate that is near its limit."""

    ROWS, BATCH, RATE = 1000, 64, 0.05

    def __init__(self) -> None:
        self.table = 0.3 * noise(1, size=(2 * self.ROWS, 8))
        self._truth = noise(2, size=(2 * self.ROWS, 4))
        self._first, self._second = numpy.zeros((2, *self.table.shape), numpy.float32)

    def errors(self, count: int, *seed: int) -> tuple[Any, Any, Any]:
        users, items = numpy.random.default_rng(seed).integers(self.ROWS, size=(2, count))
        items += self.ROWS
        guess, right = ((each[users] * each[items]).sum(1) for each in (self.table, self._truth))
        return users, items, (guess - right)[:, None]

    def learn(self, replica: int, step: int) -> None:
        users, items, errors = self.errors(self.BATCH, replica, step)
        rows, places = numpy.unique([*users, *items], return_inverse=True)
        gradient = numpy.zeros((len(rows), 8), numpy.float32)
        terms = numpy.concatenate([errors * self.table[items], errors * self.table[users]])
        numpy.add.at(gradient, places, terms)
        self._first[rows] += 0.1 * (gradient - self._first[rows])
        self._second[rows] += 0.001 * (gradient**2 - self._second[rows])
        rate = self.RATE * (1 - 0.999**step) ** 0.5 / (1 - 0.9**step)
        self.table[rows] -= rate * self._first[rows] / (numpy.sqrt(self._second[rows]) + 1e-8)


class Overshoot(MeshTest):
    def error(self, run_id: str, **options: Any) -> float:
        tasks = [Factorization(), Factorization()]

        def work(mesh: Any, _model: Any) -> float:
            k = int(mesh.replica_name[1:])
            for step in range(1, 901):
                tasks[k].learn(k, step)
                mesh.step()
            mesh.consensus()
            return float(numpy.mean(tasks[k].errors(10_000, 9)[2] ** 2))

        options.update(run_id=run_id, local_steps=30, local_steps_from=0)
        return float(self.train([{"table": task.table} for task in tasks], work, **options)[0])

    def test_the_step_backs_off_and_given_values_are_kept_with_a_warning(self) -> None:
        for name, options in ("blocking", {}), ("streaming", {"fragments": 10}):
            with self.subTest(name):
                plain = self.error(f"{name}-plain", outer_rate=1, outer_momentum=0, **options)
                self.assertLess(self.error(f"{name}-chosen", **options), 1.5 * plain)
                with self.assertLogs("weightmesh") as logs:
                    given = self.error(f"{name}-given", **GIVEN, **options)
                self.assertGreater(given, 3 * plain)
                self.assertEqual(sum("step overshoots" in line for line in logs.output), 2)


if __name__ == "__main__":
    unittest.main()
