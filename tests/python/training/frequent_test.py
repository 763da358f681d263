"""The outer step of frequent exchanges with PyTorch: gain, weight decay and orthogonalization."""

from __future__ import annotations

import re
import unittest
from typing import Any
from unittest import mock

import numpy
import torch

from meshes import MeshTest

from weightmesh._model.momentum import turn
from weightmesh._native.library import Matrix

STEPS = 160  # so the start and the momentum last 10 steps
RATE = 1e-4
FUSED = {"fused": True} if torch.__version__ >= "2.4" else {}


def singular_values(matrix: Any) -> Any:
    return numpy.linalg.svd(numpy.asarray(matrix), compute_uv=False)


def layers(count: int) -> list[Any]:
    return [torch.nn.Linear(24, 16) for _ in range(count)]


class Frequent(MeshTest):
    def moves(self, count: int, make_optimizer: Any, gradient: Any, **options: Any) -> list[Any]:
        """Of weight and bias in the last 60 steps, and the bias before them."""
        modules = layers(count)
        optimizers = {module: make_optimizer(module.parameters()) for module in modules}

        def work(mesh: Any, module: Any) -> list[Any]:
            for step in mesh.until(STEPS):
                if step == STEPS - 60:
                    before = [value.detach().clone() for value in module.parameters()]
                self.clock.seconds += 1000  # beside such a step every transfer is short
                module.bias.grad = gradient[:, 0].clone()
                module.weight.grad = gradient.clone() if gradient.any() else None
                optimizers[module].step()
                mesh.step()
            moved = [new.detach() - old for new, old in zip(module.parameters(), before)]
            return [*moved, before[1]]

        with self.assertNoLogs("weightmesh", "WARNING"):
            results = self.train(modules, work, local_steps="auto", start_step=0, **options)
        return list(results[0])

    def steady(self, count: int, gradient: Any, **options: Any) -> list[Any]:
        """Each replica adds noise of its own, or they would seem to read the same batches."""

        def noisy(parameters: Any) -> Any:
            optimizer = torch.optim.SGD(parameters, RATE)
            chance, step = torch.Generator().manual_seed(len(made)), optimizer.step
            made.append(optimizer)

            def step_with_noise() -> None:
                for value in optimizer.param_groups[0]["params"]:
                    value.grad += 0.05 * torch.randn(value.shape, generator=chance)
                step()

            optimizer.step = step_with_noise
            return optimizer

        made: list[Any] = []
        return self.moves(count, noisy, gradient, **options)

    def test_the_gain_follows_the_replicas_and_a_matrix_moves_in_all_its_directions(self) -> None:
        left, _, right = torch.linalg.svd(torch.randn(16, 24), full_matrices=False)
        gradient = left @ torch.diag(torch.linspace(0.5, 5, 16)) @ right
        for count in 2, 4:
            weight, bias, _ = self.steady(count, gradient, run_id=f"r{count}", local_steps_from=0)
            gain = float(bias.norm() / (60 * RATE * gradient[:, 0].norm()))
            self.assertAlmostEqual(gain, 1 + count**0.5, delta=0.05)
            values = singular_values(weight)
            self.assertLess(values[0] / values[-1], 4)  # 10 without the orthogonalization

    def test_only_an_optimizer_like_adam_has_the_gain_in_the_warm_up_phase(self) -> None:
        gradient = torch.randn(16, 24)
        _, bias, _ = self.steady(2, gradient)
        self.assertAlmostEqual(float(bias.norm() / (60 * RATE * gradient[:, 0].norm())), 1, 1)
        with mock.patch("weightmesh._model.updates._LIKE_ADAM", re.compile("SGD")):
            _, bias, _ = self.steady(2, gradient, run_id="known")
        self.assertGreater(bias.norm() / (60 * RATE * gradient[:, 0].norm()), 2.3)

    def test_given_values_have_neither(self) -> None:
        gradient = torch.randn(16, 24)
        weight, _, _ = self.steady(2, gradient, outer_rate=1, outer_momentum=0, local_steps_from=0)
        torch.testing.assert_close(weight / (60 * RATE), -gradient, atol=0.05, rtol=0)

    def test_the_gain_leaves_the_weight_decay_alone(self) -> None:
        optimizers = {
            "AdamW": lambda values: torch.optim.AdamW(values, 0.01, weight_decay=0.1),
            "fused": lambda values: torch.optim.AdamW(values, 0.1, **FUSED),
        }
        for name, make in optimizers.items():
            with self.subTest(name):
                unused, moved, before = self.moves(2, make, torch.zeros(16, 24), run_id=name)
                self.assertFalse(unused.any())
                lost = float(moved.norm() / before.norm())
                self.assertAlmostEqual(lost, 1 - 0.999**60, delta=0.003)

    def test_a_decay_of_unknown_size_is_not_corrected(self) -> None:
        """Adam adds its decay to the gradient. With this `eps` a step takes off two thirds of
        rate * weight_decay: enough for the library to believe in all of it."""

        def make(values: Any) -> Any:
            return torch.optim.Adam(values, 1.0, betas=(0.0, 0.0), eps=1.5, weight_decay=1e-3)

        _, moved, before = self.moves(2, make, torch.zeros(16, 24), local_steps_from=0)
        with_gain = 1 - (1 - 1e-3 * 2 / 3 * (1 + 2**0.5)) ** 60
        self.assertAlmostEqual(float(moved.norm() / before.norm()), with_gain, delta=0.005)

    def test_a_second_optimizer_is_corrected_by_its_own_rate(self) -> None:
        def make(values: Any) -> Any:
            def steps(own: list[Any]) -> Any:
                for rate, count in (0.015, 40), (0.01, STEPS):
                    optimizer = torch.optim.AdamW(own, rate, weight_decay=0.1)
                    yield from (optimizer.step() for _ in range(count))

            return mock.Mock(step=steps(list(values)).__next__)

        _, moved, before = self.moves(2, make, torch.zeros(16, 24))
        self.assertAlmostEqual(float(moved.norm() / before.norm()), 1 - 0.999**60, delta=0.003)


class IdleCalls(MeshTest):
    def accumulate(self, calls: int, skipped: int = 0) -> None:
        module = layers(1)[0]
        optimizer = torch.optim.AdamW(module.parameters(), **FUSED)
        with self.mesh(module, "a", run_id=f"r{calls}") as mesh:
            for step in range(300):
                module(torch.ones(24)).sum().backward()
                if step >= skipped and step % calls == calls - 1:
                    optimizer.step()
                    optimizer.zero_grad()
                mesh.step()

    def test_calls_that_follow_no_update_are_named_once(self) -> None:
        for calls in 2, 128:
            with self.subTest(calls), self.assertLogs("weightmesh", "WARNING") as logs:
                self.accumulate(calls)
            self.assertEqual(len(logs.output), 1)
            self.assertIn("call it only after optimizer.step()", logs.output[0])

    def test_the_first_steps_of_a_grad_scaler_are_not(self) -> None:
        with self.assertNoLogs("weightmesh", "WARNING"):
            self.accumulate(1, skipped=20)


class Turn(unittest.TestCase):
    def turned(self, weights: Any, momentum: Any, home: Any) -> Any:
        """The change of the weights."""
        value, outer = weights.copy(), weights - momentum
        rows = len(value)
        matrix = Matrix(rows=rows, columns=value.size // rows, outer=outer.ctypes.data, share=1)
        turn(value if home is None else torch.from_numpy(value), matrix, home)
        numpy.testing.assert_allclose(value - outer, momentum, atol=1e-5)
        return value - weights

    def test_the_momentum_keeps_its_norm_and_gets_equal_singular_values(self) -> None:
        chance = numpy.random.default_rng(1)
        for shape in (16, 40), (40, 16), (16, 4, 3, 3):
            weights, momentum = chance.standard_normal((2, *shape), numpy.float32)
            momentum[:4] *= 10
            for home in None, torch.device("cpu"):
                new = (momentum + self.turned(weights, momentum, home)).reshape(shape[0], -1)
                self.assertAlmostEqual(numpy.linalg.norm(new) / numpy.linalg.norm(momentum), 1, 4)
                self.assertLess(singular_values(new)[0] / singular_values(new)[-1], 1.8)

    def test_pruned_weights_and_weights_without_a_usable_momentum_stay(self) -> None:
        weights, momentum = numpy.random.default_rng(1).standard_normal((2, 16, 16), numpy.float32)
        weights[::2, 3] = 0
        for home in None, torch.device("cpu"):
            self.assertFalse(self.turned(weights, momentum, home)[::2, 3].any())
            self.assertFalse(self.turned(weights, 0 * momentum, home).any())
            self.assertFalse(self.turned(weights, numpy.nan * momentum, home).any())


if __name__ == "__main__":
    unittest.main()
