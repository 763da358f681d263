"""Regression tests: the sync steps and the weights of each mode must match recorded values.

Two replicas on threads, with a real daemon, take deterministic steps. A failure means that the sync
schedule or the arithmetic has changed. *Local steps* are the optimizer steps between two syncs of a
weight. With *fragments*, each round syncs only one part of the model, while the trainer computes.
The *start* is a first phase that syncs more often.
"""

from __future__ import annotations

import unittest
from typing import Any

import numpy

from meshes import MeshTest, Scheduler

import weightmesh

OUTER = {"outer_rate": 0.6, "outer_momentum": 0.75}
SIZE = 6000
PROBES = [0, 1700, 3100, 5999]  # the weights to compare, in different fragments


def update(replica: int, step: int) -> Any:
    """Multiples of 1/1024, with a drift that the outer step can follow."""
    mixed = (numpy.arange(SIZE) * (replica + 3) + 7 * step) % 17
    return ((mixed - 7) / 1024).astype(numpy.float32)


def loss(step: int) -> float:
    return 2 + 90 / (30 + step * step)


class Recorded(MeshTest):
    def check(
        self,
        stops: list[int],
        mixed: list[int],
        weights: list[float],
        warm_up: int = 0,
        **options: Any,
    ) -> None:
        """Trains two replicas to each step in `stops`, with an exact average between two stops.

        `mixed` lists the steps in which they must average. `weights` has the expected final values
        at PROBES, first of one replica and then of the other.
        """

        def work(outer: weightmesh.Mesh, _model: Any) -> list[int]:
            name, scheduler, found = outer.replica_name, Scheduler(warm_up), []
            model = models[int(name[1:])]
            given = {"run_id": "recorded", "replicas_min": 2, "state": {"s": scheduler}}
            with self.mesh(model, name, **given, **options) as mesh:
                for stop in stops:
                    self.assertTrue(stop == stops[0] or mesh.consensus())
                    for step in mesh.until(stop):
                        self.clock.seconds += 1000  # so long a step makes any link seem fast
                        model["w"] += update(int(name[1:]), step)
                        scheduler.step()
                        if mesh.step(loss(step)).arrived:
                            found.append(mesh.steps)
            return found

        models = [{"w": numpy.linspace(-1, 1, SIZE, dtype=numpy.float32)} for _ in range(2)]
        found = self.train([{"w": numpy.ones(9, numpy.float32)} for _ in models], work)
        values = [float(value) for model in models for value in model["w"][PROBES]]
        self.assertEqual(found, [mixed, mixed])
        numpy.testing.assert_allclose(values, weights, atol=2e-5, rtol=0)

    def test_default(self) -> None:
        mixed = [*range(1, 13)]
        weights = [-0.99609, -0.42933, 0.05108, 1.01318, -0.99609, -0.42933, 0.05108, 1.01318]
        self.check([7, 12], mixed, weights)

    def test_local_steps_without_a_start(self) -> None:
        mixed = [5, 10, 15, *range(22, 38, 5)]
        weights = [-0.94437, -0.37761, 0.0985, 1.07847, -0.94437, -0.37761, 0.0996, 1.07271]
        self.check([17, 40], mixed, weights, local_steps=5, local_steps_from=0, **OUTER)

    def test_local_steps_with_a_given_start(self) -> None:
        mixed = [*range(1, 9), 13, *range(22, 38, 5)]
        weights = [-0.94971, -0.38295, 0.08564, 1.06922, -0.94971, -0.38295, 0.08687, 1.06313]
        self.check([17, 40], mixed, weights, local_steps=5, local_steps_from=8, **OUTER)

    def test_local_steps_with_a_start_that_the_loss_ends(self) -> None:
        mixed = [*range(1, 225), 236, 248, 260]
        weights = [-0.74081, -0.17405, 0.29763, 1.27034, -0.74081, -0.17405, 0.30935, 1.26644]
        self.check([100, 262], mixed, weights, local_steps=12, **OUTER)

    def test_fragments_without_a_start(self) -> None:
        options = {"local_steps": 20, "fragments": 6, "local_steps_from": 0, **OUTER}
        mixed = [7, 10, 14, 17, 20, 24, 27, 30, 37, 40, 44, 47, 50, 54, 57, 60, 64, 67, 70]
        weights = [-0.93188, -0.36366, 0.1117, 1.07859, -0.93188, -0.36366, 0.12244, 1.09157]
        self.check([31, 70], mixed, weights, **options)

    def test_few_fragments(self) -> None:
        options = {"local_steps": 6, "fragments": 3, "local_steps_from": 0, **OUTER}
        mixed = [*range(4, 11, 2), *range(14, 31, 2)]
        weights = [-0.96365, -0.39689, 0.08056, 1.05964, -0.96365, -0.39689, 0.08745, 1.05563]
        self.check([11, 30], mixed, weights, **options)

    def test_fragments_with_a_given_start(self) -> None:
        options = {"local_steps": 40, "fragments": 10, "local_steps_from": 50, **OUTER}
        mixed = [*range(6, 31, 3), *range(31, 40), *range(41, 51), *range(52, 129, 4)]
        weights = [-0.84864, -0.31168, 0.16729, 1.16151, -0.84864, -0.31168, 0.17315, 1.1576]
        self.check([39, 130], mixed, weights, **options)

    def test_fragments_with_the_usual_start(self) -> None:
        options = {"local_steps": 30, "fragments": 10, **OUTER}
        mixed = [*range(6, 31, 3), *range(31, 241), *range(243, 310, 3)]
        weights = [-0.67832, -0.08906, 0.35044, 1.32404, -0.67832, -0.08906, 0.34653, 1.33771]
        self.check([310], mixed, weights, **options)

    def test_fragments_with_a_start_of_four_warm_ups(self) -> None:
        options = {"local_steps": 30, "fragments": 10, **OUTER}
        mixed = [*range(6, 31, 3), *range(31, 281), *range(282, 349, 3)]
        weights = [-0.62445, -0.0662, 0.38936, 1.36826, -0.62445, -0.0662, 0.37471, 1.36338]
        self.check([350], mixed, weights, warm_up=70, **options)


if __name__ == "__main__":
    unittest.main()
