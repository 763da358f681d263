"""Tests how Mesh observes optimizers: their updates, learning rates and weight decay.

The cases include optimizers that appear late, take turns, or run in a CUDA graph. No daemon is
needed.

The outer optimizer must not amplify weight decay. So the package sums learning rate times decay for
each tensor, and gives the library those sums. It notices updates by PyTorch's optimizer hooks, or
else by the tensors' version counters.
"""

from __future__ import annotations

import ctypes
import gc
import importlib
import unittest
import weakref
from typing import Any
from unittest import mock

import torch

import daemons  # noqa: F401 (it finds the package)

from weightmesh._model.module import ModuleWeights

HOOKS = importlib.import_module("torch.optim.optimizer")


class AdamW8bit(torch.optim.Optimizer):
    """An optimizer whose updates leave the tensors' version counters alone, as in bitsandbytes."""

    def __init__(self, values: Any, lr: float, weight_decay: float) -> None:
        super().__init__(values, {"lr": lr, "weight_decay": weight_decay})

    def step(self) -> None:
        for group in self.param_groups:
            for value in group["params"]:
                value.data.mul_(1 - group["lr"] * group["weight_decay"])
                self.state[value]["step"] = self.state[value].get("step", 0) + 1


class Trained(unittest.TestCase):
    def setUp(self) -> None:
        self.module = torch.nn.Linear(4, 4)
        for value in self.module.parameters():
            value.grad = torch.ones_like(value)
        self.weights = ModuleWeights(self.module, frozen=False, master_weights=None)
        self.addCleanup(self.weights.release)
        self.weights.sum_decays()

    def make(self, rate: float, kind: Any = torch.optim.AdamW, values: Any = None) -> Any:
        return kind(values or self.module.parameters(), rate, weight_decay=0.1)

    def train(self, *updates: Any, steps: int = 10) -> Any:
        """Runs the updates, and returns the decay sums of the weight and the bias.

        Every second step lends the weights to the library, as a sync does.
        """
        for step in range(steps):
            for update in updates:
                update()
            self.weights.watch()
            if step % 2:
                with self.weights.lent():
                    pass
        address = self.weights.loaded.decay
        return list((ctypes.c_double * 2).from_address(address))

    def assert_rates(self, rates: list[float], *updates: Any) -> None:
        """Asserts the learning rates that the decay sums of the weight and the bias reflect."""
        # Ten steps with a weight decay of 0.1 add exactly the rate to a sum.
        before, after = self.train(*updates), self.train(*updates)
        self.assertEqual([round(new - old, 6) for new, old in zip(after, before)], rates)


class Followed(Trained):
    def test_each_phase_has_its_own_rate(self) -> None:
        kept = []
        for kind in torch.optim.AdamW, AdamW8bit:
            for rate in 0.1, 0.01:
                kept.append(self.make(rate, kind))
                self.assert_rates([rate] * 2, kept[-1].step)
                self.assertEqual(self.weights.optimizers.rate(), rate)

    def test_half_precision_decays_by_its_masters(self) -> None:
        master = self.module.weight.detach().clone().requires_grad_()
        master.grad = torch.ones_like(master)
        self.module.bfloat16()
        masters = {self.module.weight: master}
        self.weights = ModuleWeights(self.module, frozen=False, master_weights=masters.get)
        self.addCleanup(self.weights.release)
        self.weights.sum_decays()
        self.weights.load()  # as Mesh does when it enters a run
        optimizers = [self.make(0.1, values=[each]) for each in (master, self.module.bias)]
        self.assert_rates([0.1, 0], *(each.step for each in optimizers))

    def test_an_optimizer_that_waits_for_its_phase_does_not_count(self) -> None:
        first, second = self.make(0.1), self.make(0.01)
        self.assert_rates([0.1] * 2, first.step)
        self.assert_rates([0.01] * 2, second.step)

    def test_an_optimizer_that_raises_no_version(self) -> None:
        self.assert_rates([0.1] * 2, self.make(0.1, AdamW8bit).step)

    def test_a_class_with_a_similar_name_has_an_unknown_decay(self) -> None:
        known = self.make(0.1, values=[self.module.weight])
        other = self.make(0.1, type("AdamWScheduleFree", (AdamW8bit,), {}), [self.module.bias])
        self.assert_rates([0.1, 0], known.step, other.step)

    def test_a_group_that_is_added(self) -> None:
        optimizer = self.make(0.1, values=[self.module.weight])
        self.assert_rates([0.1, 0], optimizer.step)
        optimizer.add_param_group({"params": [self.module.bias], "lr": 0.01})
        self.assert_rates([0.1, 0.01], optimizer.step)
        self.module.weight.grad = None
        self.assert_rates([0, 0.01], optimizer.step)

    def test_a_replayed_graph_changes_only_values(self) -> None:
        optimizer = self.make(0.1)
        optimizer.step()

        def replay() -> None:
            for state in optimizer.state.values():
                state["exp_avg"].data.add_(1)

        self.assert_rates([0.1] * 2, replay)
        self.assert_rates([0, 0])

    def test_the_old_optimizer_is_freed_and_the_new_one_is_healed(self) -> None:
        optimizer = self.make(0.1)
        self.train(optimizer.step)
        old, optimizer = weakref.ref(optimizer), self.make(0.01)
        self.train(optimizer.step)
        moment = optimizer.state[self.module.bias]["exp_avg"].fill_(torch.nan)
        self.weights.optimizers.heal()
        gc.collect()
        self.assertEqual((old(), moment.tolist()), (None, [0] * 4))

    def test_a_late_optimizer_with_weights_of_its_own_is_named(self) -> None:
        self.train(self.make(0.1).step)
        late = self.make(0.001, AdamW8bit)
        late.state[self.module.weight]["z"] = self.module.weight.detach().clone()
        with self.assertLogs("weightmesh", "WARNING") as logs:
            self.train(late.step)
        self.assertIn("keeps weights of its own", logs.output[0])

    def test_a_change_of_phase_is_not_taken_for_turns(self) -> None:
        phases = [self.make(0.1, values=[value]) for value in self.module.parameters()]
        with self.assertNoLogs("weightmesh", "WARNING"):
            for each in phases:
                self.train(each.step)


class FollowedWithoutHooks(Followed):
    def setUp(self) -> None:
        super().setUp()
        for hooks in HOOKS._global_optimizer_pre_hooks, HOOKS._global_optimizer_post_hooks:
            self.enterContext(mock.patch.dict(hooks, clear=True))


class Calls(Trained):
    def test_no_update_is_missed_when_the_hooks_cease(self) -> None:
        optimizer = self.make(0.1)
        before, _ = self.train(optimizer.step, steps=50)
        for hooks in HOOKS._global_optimizer_pre_hooks, HOOKS._global_optimizer_post_hooks:
            self.enterContext(mock.patch.dict(hooks, clear=True))
        after, _ = self.train(optimizer.step)
        self.assertAlmostEqual(after - before, 0.1)

    def test_all_updates_of_a_step_count(self) -> None:
        first, second = self.make(0.1), self.make(0.01, values=[self.module.bias])
        self.assert_rates([0.2, 0.21], first.step, first.step, second.step)

    def test_an_update_through_a_subclass_or_a_wrapper_counts_once(self) -> None:
        inner = self.make(0.1)

        class AdamW(torch.optim.AdamW):
            def step(self) -> None:
                super().step()

        wrapper = type("AdamW", (AdamW8bit,), {"step": lambda _: inner.step()})
        for kind in AdamW, wrapper:
            self.assert_rates([0.1] * 2, self.make(0.1, kind).step)

    def test_a_compiled_step_counts_and_is_compiled_once(self) -> None:
        graphs, optimizer = [], self.make(0.1)
        step = torch.compile(optimizer.step, backend=lambda graph, _: graphs.append(graph) or graph)
        self.assert_rates([0.1] * 2, step)
        self.assertEqual(len(graphs), 1)


if __name__ == "__main__":
    unittest.main()
