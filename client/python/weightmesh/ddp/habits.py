"""Habits: tells an evaluation or a save from other looks at the weights.

A moving average reads them in each step, and may be swapped in for an evaluation. Neither must
cause a consensus.
"""

from __future__ import annotations

import collections
from typing import Hashable, Sequence

import torch

from .._model.samples import Samples

_SAMPLED_TENSORS = 8
# A script that accumulates without no_sync takes up to so many steps for one update.
_STEPS_OF_UPDATE_MAX = 64
_REPLACED_SHARE_MIN = 0.4


def _changed(first: list[torch.Tensor], second: list[torch.Tensor]) -> float:
    """The share of the elements that differ. NaN differs from nothing."""
    old, new = ([x for each in sample for x in each.tolist()] for sample in (first, second))
    return sum(1 for x, y in zip(old, new) if abs(x - y) > 0) / max(len(old), 1)


class Habits:
    def __init__(self) -> None:
        self._updates: collections.Counter[int] = collections.Counter()  # by optimizer
        self._last: dict[Hashable, tuple[int, collections.Counter[int], int]] = {}  # by site
        self._tensors: Sequence[torch.Tensor] = ()
        self._sample: list[torch.Tensor] | None = None  # after the last update of this step
        # Those of the step before, after its update and at its end. To compare waits for the GPU.
        self._before: tuple[list[torch.Tensor], list[torch.Tensor]] = [], []

    @property
    def has_updated(self) -> bool:
        return self._sample is not None

    def watch(self, parameters: Sequence[torch.Tensor]) -> None:
        self._tensors = parameters[:: len(parameters) // _SAMPLED_TENSORS + 1]
        self._sample = None

    def note_update(self, optimizer: object) -> None:
        self._updates[id(optimizer)] += 1
        self._sample = self._take() if self._tensors else None

    def note_consensus(self) -> None:
        self._sample = self._sample and self._take()

    def note_gate(self) -> None:
        if self._sample is not None:
            self._before, self._sample = (self._sample, self._take()), None

    def has_replaced_weights(self) -> bool:
        """To clamp some weights, or to normalize all in each step, is a part of the training."""
        if self._sample is None:
            return False
        return _changed(self._sample, self._take()) > _changed(*self._before) + _REPLACED_SHARE_MIN

    def recurs(self, site: Hashable, step: int) -> bool:
        """Whether the script has also looked from there after each of the last two updates. One
        would not do, because its last step may follow a regular evaluation."""
        last_step, updates, repeats = self._last.get(site, (step, self._updates, 0))
        if steps := step - last_step:
            fewest = min([steps, *(self._updates - updates).values()])
            repeats = repeats + 1 if fewest == 1 and steps <= _STEPS_OF_UPDATE_MAX else 0
        self._last[site] = step, self._updates.copy(), repeats
        return repeats >= 2

    def _take(self) -> list[torch.Tensor]:
        return Samples(self._tensors).take()
