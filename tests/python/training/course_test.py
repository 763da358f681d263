"""Tests the sync schedule, or *course*: what a resume keeps of it, and "auto" on a fast link.

A *round* is one exchange of weights, in which replicas average (*mix*). A run with local steps has
a *start* phase that syncs more often, and whose end depends on the warm-up and on the loss curve. A
resume must continue that phase where it was. The replicas are threads of the test, attached to a
real daemon. `self.clock` is a fake clock, by which a replica times its steps.
"""

from __future__ import annotations

import math
import unittest
from typing import Any
from unittest import mock

import numpy

from meshes import MeshTest, Scheduler, in_threads

import weightmesh
from weightmesh._native.library import library

SIZE = 3000


def model() -> dict[str, Any]:
    return {"w": numpy.linspace(-1, 1, SIZE, dtype=numpy.float32)}


def update(name: str, step: int) -> Any:
    chance = numpy.random.default_rng([ord(name), step])
    return 1e-3 * chance.standard_normal(SIZE, numpy.float32)


class RestoredScheduler(Scheduler):
    """Its state has the rate, as that of PyTorch's schedulers has."""

    def state_dict(self) -> dict[str, Any]:
        return {**super().state_dict(), "_last_lr": [self.optimizer.param_groups[0]["lr"]]}


class CourseTest(MeshTest):
    def step(self, mesh: weightmesh.Mesh) -> weightmesh.Round:
        self.clock.seconds += 10_000  # so long a step makes any link seem fast
        return mesh.step(2 + 3 * math.exp(-mesh.steps / 30))


class Calls(CourseTest):
    def test_a_step_is_one_call_into_the_library(self) -> None:
        """The clock stands still, so the state that is kept for joiners is not renewed."""
        self.enterContext(mock.patch("weightmesh._mesh.training.monotonic", return_value=1))
        streams = {"local_steps": 4, "fragments": 2, "local_steps_from": 0}
        for k, options in enumerate(({}, {"mode": "overlap"}, streams)):
            with self.subTest(options), self.mesh(model(), "a", run_id=f"r{k}", **options) as mesh:
                for _ in range(8):
                    self.step(mesh)
                spy, functions = mock.Mock(), dict(vars(library()))
                names = [name for name in functions if name.startswith("weightmesh_")]
                for name in names:
                    getattr(spy, name).side_effect = functions[name]
                with mock.patch.multiple(library(), **{name: getattr(spy, name) for name in names}):
                    for _ in range(8):
                        mesh.step()
                called = [name for name, _, _ in spy.mock_calls]
                self.assertEqual(called, ["weightmesh_course_drive"] * 8)


class Resuming(CourseTest):
    def rounds_after_a_resume(
        self, saves_at: int, stop: int, warm_up: int = 0, **options: Any
    ) -> list[int]:
        """Returns the steps that average after a resume.

        Only the second replica has the checkpoint.
        """
        path = self.new_folder() / "model.npz"

        def train(name: str, run_id: str, end: int) -> list[int]:
            scheduler, mixed = RestoredScheduler(warm_up), []
            given = {"state": {"s": scheduler}, "run_id": run_id, "replicas_min": 2, **options}
            with self.mesh(model(), name, resume=path if name == "b" else None, **given) as mesh:
                for _ in mesh.until(end):
                    scheduler.step()
                    if self.step(mesh).arrived:
                        mixed.append(mesh.steps)
                self.assertTrue(mesh.save(path))
            return mixed

        in_threads(lambda name: train(name, "before", saves_at), "a", "b")
        one, other = in_threads(lambda name: train(name, "after", stop), "a", "b")
        self.assertEqual(one, other)
        return list(one)

    def test_in_the_warm_up_the_start_goes_on(self) -> None:
        mixed = self.rounds_after_a_resume(245, 1060, warm_up=260, local_steps=50, fragments=10)
        self.assertEqual(mixed, [*range(247, 1041), 1045, 1050, 1055, 1060])

    def test_after_the_warm_up_the_start_goes_on(self) -> None:
        mixed = self.rounds_after_a_resume(250, 410, warm_up=100, local_steps=50, fragments=10)
        self.assertEqual(mixed, [*range(252, 401), 405, 410])

    def test_local_steps_that_have_begun_go_on(self) -> None:
        self.assertEqual(self.rounds_after_a_resume(300, 360, local_steps=20), [320, 340, 360])

    def test_the_curve_of_the_loss_goes_on(self) -> None:
        mixed = self.rounds_after_a_resume(150, 270, local_steps=20)
        self.assertEqual(mixed, [*range(151, 225), 244, 264])


class FastLink(CourseTest):
    def test_each_weight_is_averaged_every_second_step_and_no_step_is_lost(self) -> None:
        models = {name: model() for name in "ab"}
        options = {"local_steps": "auto", "wire": "fp32", "local_steps_from": 0, "replicas_min": 2}

        def train(name: str) -> tuple[int, bool]:
            with self.mesh(models[name], name, outer_rate=1, outer_momentum=0, **options) as mesh:
                for step in mesh.until(40):
                    models[name]["w"] += update(name, step)
                    self.step(mesh)
                return mesh.local_steps, mesh.consensus()

        self.assertEqual(in_threads(train, "a", "b"), [(2, True)] * 2)
        updates = numpy.array([[update(name, step) for step in range(40)] for name in "ab"])
        expected = model()["w"] + updates.sum(1).mean(0)
        numpy.testing.assert_allclose(models["a"]["w"], expected, atol=1e-5)

    def test_a_replica_that_joins_falls_into_step_and_moves_nobody(self) -> None:
        seen: dict[str, dict[int, tuple[int, int]]] = {name: {} for name in "abc"}
        stops = [10**9]
        late = None

        def step(mesh: weightmesh.Mesh) -> None:
            before = mesh.steps
            done = self.step(mesh)
            self.assertTrue(mesh is late or mesh.steps == before + 1)
            seen[mesh.replica_name][done.round] = mesh.steps, mesh.local_steps

        def train(name: str) -> None:
            nonlocal late
            if name == "c":
                self.repeat(lambda: len(seen["a"]), until=lambda steps: steps > 20)
            with self.mesh(model(), name, local_steps="auto", replicas_min=2) as mesh:
                if name == "c":
                    late, stops[0] = mesh, mesh.steps + 200  # a round comes every step or two
                while mesh.steps < stops[0]:
                    for _ in mesh.until(mesh.steps + 50):
                        step(mesh)
                        break
                self.assertTrue(mesh.consensus())

        in_threads(train, "a", "b", "c")
        settled = dict(list(seen["c"].items())[2:])
        self.assertGreater(len(settled), 90)
        for number, (steps, _) in settled.items():
            self.assertEqual(seen["a"][number], (steps, 2))
        # The joiner's mean includes its first update, which may just have missed an exchange.
        self.assertEqual({local_steps for _, local_steps in list(settled.values())[-50:]}, {2})


if __name__ == "__main__":
    unittest.main()
