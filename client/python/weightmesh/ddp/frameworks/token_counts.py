"""Lets each token count equally when transformers' Trainer runs under `weightmesh run --ddp`.

The Trainer divides a step's summed loss by the tokens of all ranks. Gathering that count would make
each step wait for the link, so a machine sees only its own (known_callers.py). Dividing by that
would give a step with few tokens as much weight as one with many. So the loss is divided by the
machine's *usual* count, a running mean, and the syncs weight the machines by that.

The logged loss stays the mean of the machine's own tokens. In each hook, `inner` is the method that
it replaces.
"""

from __future__ import annotations

import weakref
from types import ModuleType
from typing import Any

import torch

from ..base.patching import Function, around
from ..run.rank import Rank

_Trainer = Any  # transformers is optional, so its types are not imported
_REMEMBERED_STEPS = 100


class _Counts:
    """The token counts of one Trainer."""

    def __init__(self) -> None:
        self.usual = 0.0  # in one pass
        self.log_factor = 1.0  # turns the present step's loss into the mean of its tokens
        self.are_used = False  # the loss depends on them; a model or a Trainer may ignore them
        self._steps = 0

    def divisor(self, count: torch.Tensor, passes: int) -> torch.Tensor:
        """Returns what to pass to the model in place of a step's `count`."""
        if not (own := float(count) / passes):
            return count
        self._steps = min(self._steps + 1, _REMEMBERED_STEPS)
        self.usual += (own - self.usual) / self._steps
        if self._steps == 1:  # the backward pass shows whether the loss depends on it
            probe = count.float().clone().requires_grad_()
            probe.register_hook(lambda gradient: setattr(self, "are_used", True))
            return probe
        self.log_factor = self.usual / own if self.are_used else 1.0
        return count * self.log_factor if self.are_used else count


def install(rank: Rank, module: ModuleType) -> None:
    if not hasattr(module.Trainer, "get_batch_samples"):  # before 4.46 it counts no tokens
        return
    of_trainers: weakref.WeakKeyDictionary[_Trainer, _Counts] = weakref.WeakKeyDictionary()

    @around(module.Trainer, "get_batch_samples")
    def fetch(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> object:
        batches, count = inner(trainer, *rest, **named)
        is_gathered = trainer.args.average_tokens_across_devices and torch.is_tensor(count)
        if is_gathered and torch.distributed.is_initialized() and rank.agent.nnodes > 1:
            counts = of_trainers.setdefault(trainer, _Counts())
            count = counts.divisor(count, len(batches))
            rank.passes.usual_tokens = counts.usual if counts.are_used else 1.0
        return batches, count

    @around(module.Trainer, "training_step")
    def train(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> object:
        loss, counts = inner(trainer, *rest, **named), of_trainers.get(trainer)
        return loss if counts is None else loss * counts.log_factor
