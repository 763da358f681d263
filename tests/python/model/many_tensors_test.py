"""Tests that the work of a step does not grow with a model's tensors, and that it stays right.

Calls are counted, and no time is measured. tests/bench/pytorch/step_overhead.py has the times.
"""

from __future__ import annotations

import math
import random
import sys
import unittest
from typing import Any, Callable

import meshes  # noqa: F401
import torch
from weightmesh._model import pieces, rows
from weightmesh._model.module import ModuleWeights
from weightmesh._model.optimizers.shadows import Shadows
from weightmesh._model.samples import Sampler
from weightmesh.ddp.averaging.weight_sample import WeightSampler
from weightmesh.ddp.collectives.module_sync import parameter_checksum

LARGE = rows.SMALL_ELEMENTS


def calls_of(work: Callable[[], object]) -> int:
    """The calls of functions that Python code makes in the third run of `work`."""
    events: list[str] = []
    work(), work()
    sys.setprofile(lambda frame, event, argument: events.append(event))
    try:
        work()
    finally:
        sys.setprofile(None)
    return events.count("call") + events.count("c_call")


def assorted() -> list[torch.Tensor]:
    """Small and large tensors of several types, also in other orders of memory and with gaps."""
    torch.manual_seed(0)
    tensors = []
    for dtype in torch.float32, torch.bfloat16, torch.float64:
        shapes: list[Any] = [(), (5,), (3, 7), (LARGE + 1,), (9,), (2, LARGE), (4, 6), (8, 10)]
        made = [torch.randn(shape).to(dtype) for shape in shapes]
        tensors += [*made[:-2], made[-2].t(), made[-1][::2, 1::3]]
    return tensors


class Calls(unittest.TestCase):
    def assert_constant(self, prepare: Callable[[int], Callable[[], object]]) -> None:
        self.assertEqual(calls_of(prepare(20)), calls_of(prepare(200)))

    def trained(self, tensors: int, dtype: torch.dtype) -> tuple[torch.nn.Module, Any]:
        layers = [torch.nn.BatchNorm1d(4, dtype=dtype) for _ in range(tensors // 2)]
        frozen = [torch.nn.Linear(4, 4).requires_grad_(False) for _ in range(tensors // 2)]
        model = torch.nn.Sequential(*layers, *frozen)
        optimizer = torch.optim.AdamW(model[: len(layers)].parameters())
        for each in model[: len(layers)].parameters():
            each.grad = torch.ones_like(each)
        optimizer.step()
        return model, optimizer

    def test_a_sync_of_the_whole_model_has_no_loop_over_its_tensors(self) -> None:
        for dtype in torch.float32, torch.bfloat16:

            def prepare(tensors: int, dtype: torch.dtype = dtype) -> Callable[[], object]:
                model, optimizer = self.trained(tensors, dtype)
                weights = ModuleWeights(model, frozen=False, master_weights=None)
                self.addCleanup(weights.release)
                weights.sum_decays()
                weights.stop_advising()

                def sync() -> None:
                    weights.optimizers.note_call(optimizer, is_wrapper=False)
                    weights.watch()
                    with weights.lent(by_touch=True):
                        weights.touch()
                    weights.sample(is_after_call=True)

                for _ in range(20):  # the first steps look for master weights
                    sync()
                return sync

            with self.subTest(dtype):
                self.assert_constant(prepare)

    def test_nor_has_the_comparison_of_two_samples(self) -> None:
        def prepare(tensors: int) -> Callable[[], object]:
            sampler = WeightSampler([torch.ones(4) for _ in range(tensors)])
            return lambda: self.assertTrue(sampler.take().equals(sampler.take()))

        self.assert_constant(prepare)

    def test_adams_moments_are_not_compared_with_the_weights(self) -> None:
        model, optimizer = self.trained(200, torch.float32)
        self.assertLess(calls_of(lambda: Shadows({}, model, [optimizer])), 3 * 200)


class Results(unittest.TestCase):
    def test_a_sync_changes_exactly_the_touched_elements(self) -> None:
        model = torch.nn.ParameterList(assorted())
        weights = ModuleWeights(model, frozen=False, master_weights=None)
        self.addCleanup(weights.release)
        sizes = [each.numel() for each in model]
        dice, size = random.Random(0), sum(sizes)
        for count in 1, 4, 30, LARGE, 3 * LARGE, size:
            with weights.lent():
                expected = torch.cat([pieces.flat(each) for each in weights.all()])
            ranges = [(first, first + count) for first in dice.sample(range(size), 3) + [0]]
            written = torch.full_like(expected, -1)  # in copies, these must not reach the model
            with weights.lent(by_touch=True):
                for first, end in ranges:
                    weights.touch(first, end - first)
                    expected[first:end] = written[first:end] = count % 97
                parts = zip(expected.split(sizes), written.split(sizes))
                for own, used, (right, with_junk) in zip(model, weights.all(), parts):
                    is_copy = used.data_ptr() != own.data_ptr()
                    pieces.flat(used).copy_(with_junk if is_copy else right)
            with weights.lent():
                found = torch.cat([pieces.flat(each) for each in weights.all()])
            torch.testing.assert_close(found, expected, msg=str(ranges))

    def test_a_sample_sees_each_write_and_each_move(self) -> None:
        tensors, sampler = assorted(), Sampler()
        for tensor in tensors:
            before = sampler.take(tensors)
            self.assertTrue(before.is_copy_of(sampler.take(tensors)))
            tensor.share_memory_()  # this frees the old memory
            self.assertTrue(before.equals(sampler.take(tensors)))
            tensor.data.add_(1)
            self.assertFalse(before.is_copy_of(sampler.take(tensors)))
            self.assertFalse(before.equals(sampler.take(tensors)))

    def test_samples_with_nan_are_equal_for_ddp_but_not_for_a_checkpoint(self) -> None:
        tensors = [torch.tensor([1, math.nan])]
        self.assertFalse(Sampler().take(tensors).equals(Sampler().take(tensors)))
        self.assertTrue(WeightSampler(tensors).take().equals(WeightSampler(tensors).take()))

    def test_a_checksum_sees_one_element_of_any_tensor(self) -> None:
        tensors = assorted()
        checksums = {parameter_checksum(tensors)}
        self.assertIn(parameter_checksum(assorted()), checksums)
        for tensor in tensors:
            tensor[(0,) * tensor.dim()] += 1
            checksums.add(parameter_checksum(tensors))
        self.assertEqual(len(checksums), 1 + len(tensors))

    def test_packs_arrive_whole_in_few_messages(self) -> None:
        sent: list[torch.Tensor] = []
        rows.send_packed(assorted(), lambda each: sent.extend(each), receives=False)
        self.assertEqual(len(sent), 3 * 3)  # for each type two large tensors, and one pack

        def receive(tensors: rows.Views) -> None:
            for each in tensors:
                each.copy_(sent.pop(0))

        received = [each.zero_() for each in assorted()]
        rows.send_packed(received, receive, receives=True)
        torch.testing.assert_close(received, assorted(), atol=0, rtol=0)

    def test_a_snapshot_keeps_the_old_values(self) -> None:
        tensors = assorted()
        snapshot = rows.Snapshot(tensors, "cpu")
        for each in tensors:
            each.zero_()
        torch.testing.assert_close(snapshot.tensors(), assorted(), atol=0, rtol=0)
