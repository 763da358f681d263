"""Tests local_steps="auto" with PyTorch: half precision, memory layouts and checkpoints.

With local_steps="auto", replicas train on their own, and merge their updates into a shared *global
model* in the background. A periodic (*timed*) checkpoint stores that model. `mesh.save` first asks
all replicas for an exact average, and Unanswered tests what it writes if they do not take part.
Loads tests scripts that overwrite their weights, as in a rollback. The replicas are threads of the
test, attached to a real daemon. `self.clock` is a fake clock, by which a replica times its steps.
"""

from __future__ import annotations

import threading
import unittest
from typing import Any, Callable
from unittest import mock

import torch

from meshes import MeshTest, in_threads

from weightmesh._storage.cancellation import Cancellation
from weightmesh._checkpoint.saver import SaveReason

AUTO = {"local_steps": "auto", "start_step": 0}
HALVES = torch.bfloat16, torch.float16

torch.set_num_threads(1)


def matrix(dtype: torch.dtype = torch.float32) -> Any:
    return torch.nn.ParameterList([torch.linspace(1.1, 1.4, 4096).view(64, 64).to(dtype)])


def values(state: Any) -> list[Any]:
    return [value.tolist() for value in state.values()]


class GlobalTest(MeshTest):
    def steps(self, mesh: Any, stop: int, move: Callable[[int], Any]) -> None:
        while mesh.steps < stop:
            move(mesh.steps)
            self.clock.seconds += 1000  # so long a step makes any link seem fast
            mesh.step()


class Types(GlobalTest):
    def moved(self, dtype: torch.dtype, unit: float, has_masters: bool = False) -> Any:
        """Returns how far the weights of three replicas have moved, in multiples of `unit`.

        In a step, each replica moves 5 % of its weights by one unit. So most changes of the global
        model are smaller than a unit, and half precision must not round them away.
        """
        models = [matrix(dtype) for _ in range(3)]
        masters = {x[0]: x[0].detach().float() for x in models if has_masters}

        def work(mesh: Any, model: Any) -> bool:
            dice, own = torch.Generator().manual_seed(mesh.seed), model[0].data

            def move(_: int) -> None:
                chosen = torch.rand(64, 64, generator=dice) < 0.05
                own.copy_(masters.get(model[0], own).add_(unit * chosen))

            self.steps(mesh, 100, move)
            return bool(mesh.consensus())

        options = {"run_id": f"{dtype} {unit} {has_masters}", "master_weights": masters.get, **AUTO}
        self.assertEqual(self.train(models, work, **options), [True] * 3)
        found = [masters.get(x[0], x[0].detach()) for x in models]
        for model, each in zip(models, found):
            self.assertTrue(each.equal(found[0]) and model[0].equal(each.to(dtype)))
        return (found[0].float() - matrix(dtype)[0].detach().float()) / unit

    def test_half_precision_gets_as_far_as_float32(self) -> None:
        for dtype, has_masters in ((HALVES[0], False), (HALVES[1], False), (HALVES[0], True)):
            with self.subTest(dtype=dtype, has_masters=has_masters):
                unit = torch.finfo(dtype).eps / (16 if has_masters else 1)
                wanted, found = (
                    self.moved(torch.float32, unit),
                    self.moved(dtype, unit, has_masters),
                )
                self.assertAlmostEqual(float(found.mean() / wanted.mean()), 1, delta=0.15)
                self.assertLess(found.std(), 1.2 * wanted.std())

    def test_a_replica_that_does_not_train_follows_steps_below_its_precision(self) -> None:
        def work(mesh: Any, model: Any) -> float:
            self.steps(mesh, 200, lambda _: model[0].data.add_(2**-12))  # bfloat16 rounds it away
            return float((model[0].detach().float() - matrix()[0].detach()).mean())

        exact, rounded = self.train([matrix(), matrix(torch.bfloat16)], work, **AUTO)
        self.assertAlmostEqual(exact, 100 * 2**-12, delta=0.005)
        self.assertAlmostEqual(rounded, exact, delta=0.005)

    def test_tied_weights_in_channels_last_learn_and_end_equal(self) -> None:
        def network() -> Any:
            layers = [torch.nn.Conv2d(16, 16, 3, padding=1) for _ in range(3)]
            layers[2].weight = layers[0].weight
            model: Any = torch.nn.Sequential(*layers, torch.nn.BatchNorm2d(16))
            return model.to(memory_format=torch.channels_last)

        def work(mesh: Any, model: Any) -> Any:
            optimizer, losses = torch.optim.AdamW(model.parameters(), 3e-3), []

            def move(_: int) -> None:
                images = torch.randn(8, 16, 3, 3)
                losses.append((model(images) - images).square().mean())
                optimizer.zero_grad()
                losses[-1].backward()
                optimizer.step()

            self.steps(mesh, 80, move)
            self.assertLess(losses[-1], losses[0] / 3)
            return mesh.consensus(), values(model.state_dict())

        with self.assertNoLogs("weightmesh", "WARNING"):
            first, second = self.train([network(), network()], work, **AUTO)
        self.assertTrue(first[0] and first == second)


class Unanswered(GlobalTest):
    def saves_own(self, before: Callable[[Any, Any], Any], average: bool = True) -> bool:
        """Whether a `save` that the other replica does not answer writes the caller's weights."""
        path, has_saved = self.new_folder() / "model.pt", threading.Event()

        def work(mesh: Any, model: Any) -> Any:
            self.steps(mesh, 9, lambda _: model[0].data.add_(1e-3 * torch.randn(64, 64)))
            if mesh.replica_name == "r1":
                return self.repeat(mesh.step, lambda _: has_saved.wait(0.01))
            try:
                before(mesh, model)
                agree = mesh._replica.agree
                with mock.patch.object(mesh._replica, "agree", lambda *x: agree(*x[:2], 0.05)):
                    self.assertFalse(mesh.save(path, average))
            finally:
                has_saved.set()
            saved = torch.load(path)["model"]["0"]
            torch.testing.assert_close(saved, model[0].data, atol=0.05, rtol=0)
            return saved.equal(model[0])

        return bool(self.train([matrix(), matrix()], work, run_id=path.parent.name, **AUTO)[0])

    def test_the_global_model_is_saved(self) -> None:
        self.assertFalse(self.saves_own(lambda *_: None))

    def test_own_weights_are_saved_if_they_are_wanted_or_new(self) -> None:
        self.assertTrue(self.saves_own(lambda *_: None, average=False))
        self.assertTrue(self.saves_own(lambda _, model: model[0].data.mul_(1.001)))
        self.assertTrue(self.saves_own(lambda _, x: x.load_state_dict(x.state_dict())))

    def test_a_timed_checkpoint_has_the_global_model_of_any_tensor_and_changes_none(self) -> None:
        def build() -> Any:
            def new(k: int) -> Any:
                return torch.linspace(k, k + 1, 120).view(2, 3, 4, 5)

            plain, masked = torch.nn.Parameter(new(1)), new(2)
            masked[0] = -torch.inf
            others = new(3).bfloat16(), new(4).double() + 2**-40, new(5)[..., 1:3], masked
            last = [x.to(memory_format=torch.channels_last) for x in (new(6), new(7).half())]
            model = torch.nn.ParameterList([new(0).bfloat16(), plain, plain, *others, *last])
            return model, torch.nn.ParameterList([new(0)])

        def work(name: str) -> None:
            model, masters = build()
            options = {"state": {"m": masters}, "master_weights": {model[0]: masters[0]}.get}
            with self.mesh(model, name, replicas_min=2, **options, **AUTO) as mesh:
                for value in (*model.parameters(), *masters):
                    value.data -= 2
                before = values(model.state_dict()), [value._version for value in model]
                where = folder / name, None, SaveReason.REPEATABLE
                mesh._saver.prepare_own(*where, in_step=False, won_lease=None, goes_on=True)(
                    Cancellation()
                )
                barrier.wait(60)
            self.assertEqual((values(model.state_dict()), [x._version for x in model]), before)

        folder, barrier = self.new_folder(), threading.Barrier(2)
        with mock.patch("weightmesh._checkpoint.global_copy._PIECE_ELEMENTS", 37):
            in_threads(work, "r0", "r1")
        saved, expected = torch.load(folder / "r0"), [each.state_dict() for each in build()]
        torch.testing.assert_close([saved["model"], saved["state"]["m"]], expected, atol=0, rtol=0)
        self.assertEqual(saved["model"]["1"].data_ptr(), saved["model"]["2"].data_ptr())

    def test_the_only_replica_saves_its_last_step(self) -> None:
        path, model = self.new_folder() / "model.pt", matrix()
        with self.mesh(model, "r", checkpoint=path, checkpoint_every=0, **AUTO) as mesh:
            self.steps(mesh, 1, lambda _: model[0].data.add_(1))
        self.assertTrue(torch.load(path)["model"]["0"].equal(model[0]))

    def test_a_last_write_has_the_steps_that_are_in_no_exchange_yet(self) -> None:
        folder, barrier = self.new_folder(), threading.Barrier(2)

        def work(name: str) -> Any:
            model, path = matrix(), folder / name
            options = {"checkpoint": path, "checkpoint_every": 0, "bandwidth_mbit": 1e-9, **AUTO}
            with self.mesh(model, name, replicas_min=2, **options) as mesh:
                self.steps(mesh, 5, lambda _: model[0].data.add_(1))
                mesh._checkpointer.file.wait()
                timed = torch.load(path)["model"]["0"]
                # As after a signal, while the other replica is there.
                mesh._checkpointer.write_unsaved_steps()
                last = torch.load(path)["model"]["0"]
                barrier.wait(60)
            return [round(float((each - matrix()[0].data).mean())) for each in (timed, last)]

        for timed, last in in_threads(work, "r0", "r1"):
            self.assertLess(timed, 5)
            self.assertEqual(last, 5)


class Loads(GlobalTest):
    def test_a_teacher_that_is_loaded_in_each_step_keeps_nobody_from_the_others(self) -> None:
        def work(mesh: Any, model: Any) -> float:
            student, teacher = model

            def move(_: int) -> None:
                student[0].data += 0.01 if mesh.replica_name == "r0" else 0.0
                teacher.load_state_dict(student.state_dict())

            self.steps(mesh, 200, move)
            return float((student[0] - matrix()[0]).detach().mean())

        plain = {"start_step": 0, "outer_rate": 1, "outer_momentum": 0, "frozen": True}
        for steps, fragments in ("auto", None), (6, 3):
            with self.subTest(steps):
                models = [
                    torch.nn.ModuleList([matrix(), matrix().requires_grad_(False)]) for _ in "ab"
                ]
                options = {
                    "local_steps": steps,
                    "fragments": fragments,
                    "local_steps_from": 0,
                    **plain,
                }
                for moved in self.train(models, work, run_id=str(steps), **options):
                    self.assertAlmostEqual(moved, 1, delta=0.2)

    def test_a_rollback_of_one_layer_stays_and_leaves_the_other_its_momentum(self) -> None:
        def work(mesh: Any, model: Any) -> list[float]:
            dice = torch.Generator().manual_seed(mesh.seed)

            def move(step: int) -> None:
                if step == 100:
                    model[1].load_state_dict(matrix().state_dict())
                for layer, mean in zip(model, (1, 1 if step < 100 else 0)):
                    layer[0].data += 1e-4 * (mean + 5 * torch.randn(64, 64, generator=dice))

            self.steps(mesh, 200, move)
            self.assertTrue(mesh.consensus())
            return [1e4 * float((layer[0] - matrix()[0]).detach().mean()) for layer in model]

        models = [torch.nn.ModuleList([matrix(), matrix()]) for _ in range(3)]
        kept, rolled_back = self.train(models, work, **AUTO)[0]
        self.assertGreater(kept, 1.5 * 200)
        self.assertAlmostEqual(rolled_back, 0, delta=10)

    def test_a_rate_that_returns_to_its_peak_is_no_bad_batch(self) -> None:
        model = matrix()
        optimizer = torch.optim.SGD(model.parameters(), 1e-5)
        model[0].grad = -torch.rand(64, 64)

        def move(step: int) -> None:
            optimizer.param_groups[0]["lr"] = 1e-5 if step < 50 else 1e-1
            optimizer.step()

        with self.mesh(model, "r", **AUTO) as mesh, self.assertNoLogs("weightmesh", "WARNING"):
            self.steps(mesh, 70, move)
        moved = (model[0] - matrix()[0]).detach()
        # The rates add up to 50 * 1e-5 + 20 * 1e-1, so no step was dropped.
        torch.testing.assert_close(moved, -2.0005 * model[0].grad, atol=1e-3, rtol=0)

    def test_a_script_that_overwrites_the_weights_is_told_and_then_stopped(self) -> None:
        def work(mesh: Any, model: Any) -> None:
            masters, dice = model[0].detach().clone(), torch.Generator().manual_seed(mesh.seed)
            noise = lambda: 1e-3 * torch.randn(64, 64, generator=dice)  # noqa: E731
            self.steps(mesh, 200, lambda _: model[0].data.copy_(masters.add_(noise())))

        stopped = self.assertRaisesRegex(RuntimeError, "the script overwrites")
        with self.assertLogs("weightmesh", "WARNING") as logs, stopped:
            self.train([matrix(), matrix()], work, checkpoint=self.new_folder() / "m.pt", **AUTO)
        self.assertEqual(sum("stopped following the run" in line for line in logs.output), 2)


if __name__ == "__main__":
    unittest.main()
