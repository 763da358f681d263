"""Tests the outer step of "auto" with PyTorch: its gain, weight decay and orthogonalization.

The *outer step* applies the replicas' mean update to their shared model, with momentum. Its *gain*
is the factor by which it amplifies steady progress. When training from scratch it also
orthogonalizes the updates of matrices, as Muon does. *Tables* are embeddings and output layers,
which are treated differently. The replicas are threads of the test, attached to a real daemon.
`self.clock` is a fake clock, by which a replica times its steps.
"""

from __future__ import annotations

import copy
import unittest
from typing import Any
from unittest import mock

import numpy
import torch

from meshes import MeshTest

from weightmesh._model.tables import find_tables

STEPS = 160  # so the momentum lasts 10 steps
GAIN = 2**0.5 + 1.5  # expected for the four noisy replicas of OuterStep.trained
FUSED = {"fused": True}


def singular_values(matrix: Any) -> Any:
    return numpy.linalg.svd(numpy.asarray(matrix), compute_uv=False)


def layers(count: int) -> list[Any]:
    return [torch.nn.Linear(24, 16) for _ in range(count)]


class Tables(unittest.TestCase):
    def tables(self, *parts: Any) -> list[int]:
        found = find_tables(torch.nn.Sequential(*parts))
        return [k for k, part in enumerate(parts) if id(part.weight) in found]

    def test_output_layers_have_the_shape_of_embeddings(self) -> None:
        bag, linear = torch.nn.EmbeddingBag(500, 8), torch.nn.Linear
        self.assertEqual(self.tables(bag, linear(8, 500), linear(8, 32)), [0, 1])
        self.assertEqual(self.tables(bag, linear(8, 500), linear(500, 8), linear(8, 500)), [0, 3])
        self.assertEqual(self.tables(linear(8, 500)), [])

    def test_a_hidden_layer_with_the_shape_of_the_positions_is_none(self) -> None:
        parts = torch.nn.Embedding(512, 512), torch.nn.Linear(512, 512), torch.nn.Linear(512, 32)
        self.assertEqual(self.tables(*parts), [0])

    def test_a_vocabulary_of_bytes_is_none(self) -> None:
        self.assertEqual(self.tables(torch.nn.Embedding(256, 8), torch.nn.Linear(8, 256)), [])


class OuterStep(MeshTest):
    def trained(self, learn: Any, size: float, layer: Any = None, **options: Any) -> Any:
        """Trains four replicas, and returns the module before and after.

        Each takes the steps of the generator `learn`, and adds noise that cancels in the replicas'
        mean. All start with weights of about `size`.
        """
        torch.manual_seed(0)
        before = (layer or layers(1)[0]).requires_grad_(False)
        for value in before.parameters():
            value.normal_(0, size)

        def work(mesh: Any, module: Any) -> Any:
            number = int(mesh.replica_name[-1])
            chance, sign = torch.Generator().manual_seed(number // 2), (-1) ** number
            for _ in zip(mesh.until(STEPS), learn(module)):
                for value in module.parameters():
                    value.data += sign * 0.01 * torch.randn(value.shape, generator=chance)
                self.clock.seconds += 1000  # so long a step makes any link seem fast
                mesh.step()
            self.assertTrue(mesh.consensus())
            return module.requires_grad_(False)

        modules = [copy.deepcopy(before).requires_grad_() for _ in range(4)]
        options.update(local_steps="auto", wire="fp32", start_step=0, run_id=f"r{size}")
        return before, self.train(modules, work, **options)[0]

    def test_noise_brings_a_gain_and_only_a_new_matrix_moves_in_all_its_directions(self) -> None:
        left, _, right = torch.linalg.svd(torch.randn(16, 24), full_matrices=False)
        move = 1e-3 * left @ torch.diag(torch.linspace(0.5, 5, 16)) @ right

        def learn(module: Any) -> Any:
            while True:
                yield module.weight.data.add_(move)

        table = torch.nn.Embedding(16, 24)
        self.enterContext(mock.patch("weightmesh._model.tables._ROWS_MIN", 16))
        for size, layer, regime, is_orthogonalized in (
            (0.01, None, "adaptive", True),
            (10, None, "adaptive", False),
            (0.009, table, "adaptive", False),
            (0.007, None, None, True),
            (11, None, None, True),
            (12, table, None, True),
            (0.008, None, "fine-tuning", False),
        ):
            before, after = self.trained(learn, size, layer, regime=regime)
            moved = after.weight - before.weight
            gain = float(moved.norm() / move.norm()) / STEPS
            if size > 10:  # in pretraining, so slow a move keeps its progress and not its length
                gain = float((moved * move).sum() / move.square().sum()) / STEPS
            # A new matrix that keeps its direction also gets half of the plain step, and all of it
            # for about 20 steps.
            added = 0 if regime else 0.5 * (1 + 20 / STEPS)
            self.assertAlmostEqual(gain, (1 + added) * GAIN, delta=0.3)
            values = singular_values(moved)
            condition_number = values[0] / values[-1]  # 10 if not orthogonalized
            self.assertEqual(condition_number < 4, is_orthogonalized)

    def test_rows_of_a_table_that_nobody_trains_only_decay(self) -> None:
        def work(mesh: Any, table: Any) -> Any:
            optimizer = torch.optim.AdamW(table.parameters(), 1e-3, weight_decay=decay)
            for _ in mesh.until(STEPS):
                table.weight.grad = torch.randn_like(before) * is_trained[:, None]
                optimizer.step()
                self.clock.seconds += 1000
                mesh.step()
            self.assertTrue(mesh.consensus())
            return table.weight.detach()[~is_trained] / before[~is_trained]

        first, is_trained = torch.nn.Embedding(1000, 24), torch.arange(1000) % 50 != 0
        before, options = first.weight.detach(), {"local_steps": "auto", "wire": "fp32"}
        for decay in 0, 0.2:
            kept = self.train(
                list(map(copy.deepcopy, [first] * 4)), work, run_id=str(decay), **options
            )[0]
            lost = 1e-3 * STEPS * decay  # the gain adds about half to that
            self.assertTrue(((1 - 1.7 * lost <= kept) & (kept <= 1 - 0.9 * lost)).all(), kept)

    def test_a_resumed_run_knows_that_it_trains_from_scratch(self) -> None:
        def is_from_scratch(name: str, stop: int, move: float) -> list[int]:
            def work(mesh: Any, module: Any) -> int:
                for _ in mesh.until(stop):
                    module.weight.data += move * torch.randn(16, 24)
                    self.clock.seconds += 1000
                    mesh.step()
                return mesh._replica.look().is_from_scratch

            options = {"checkpoint": folder / name, "run_id": f"{name}{stop}", "regime": "adaptive"}
            return self.train(layers(2), work, local_steps="auto", **options)

        folder = self.new_folder()
        for name, move in ("new.pt", 0.05), ("tuned.pt", 1e-4):
            found = is_from_scratch(name, 20, move) + is_from_scratch(name, 40, 1e-4)
            self.assertEqual(found, [name == "new.pt"] * 4)

    def test_the_gain_leaves_most_of_each_optimizers_weight_decay_alone(self) -> None:
        def learn(module: Any) -> Any:
            module.weight.grad = torch.zeros(16, 24)
            for rate, count, more in (0.015, 40, {}), (0.005, 120, FUSED):
                optimizer = torch.optim.AdamW([module.weight], rate, weight_decay=0.1, **more)
                yield from (optimizer.step() for _ in range(count))

        before, after = self.trained(learn, 1, regime="adaptive")
        inner_decay = 0.12  # the sum of lr * weight_decay over all steps
        gain = float((before.weight.norm() / after.weight.norm()).log()) / inner_decay
        self.assertAlmostEqual(gain, 0.75 + 0.25 * GAIN, delta=0.15)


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


if __name__ == "__main__":
    unittest.main()
