"""The outer optimizer: makes the average of many local steps as good as that of every step."""

from __future__ import annotations

import logging
import math
from typing import Any, Sequence

from ._native import library as _library
from ._native.outer import Label, OuterRule

_log = logging.getLogger("weightmesh")

# If the user gives only one of the two values, the other is this.
_RATE = 0.7
_FEW_STEPS = 10
_MOMENTUM, _MOMENTUM_OF_FEW = 0.8, 0.5


class OuterOptimizer:
    """Momentum over exchanges, for local steps without fragments.

    With `slow` the weights after the last exchange, and w the average after this one:

        change = slow - w
        velocity = momentum * velocity + change
        slow = w - lead * velocity

    and the model goes on from `slow`. The library chooses momentum and lead for each tensor, and
    finds changes that no optimizer made (weightmesh/outer.h). With values of the user the last line
    is that of Nesterov's momentum, as in DiLoCo (arXiv 2311.08105):

        slow = slow - rate * (change + momentum * velocity)

    It takes 8 bytes a parameter while it is in use. The weights are lists of NumPy arrays or of
    torch tensors, float32, and are changed in place.
    """

    def __init__(self, momentum: float | None, rate: float | None, local_steps: int = 30) -> None:
        self.slow: list[Any] | None = None  # None: there is no last exchange to compare with
        self.velocity: list[Any] = []
        self._terms = _library.Streaming(local_steps=local_steps)
        if momentum is None and rate is None:
            self._terms.chosen = _library.CHOOSE_RATE | _library.CHOOSE_MOMENTUM
        else:
            usual = _MOMENTUM_OF_FEW if local_steps <= _FEW_STEPS else _MOMENTUM
            momentum, rate = usual if momentum is None else momentum, rate or _RATE
            self._terms.outer_momentum, self._terms.outer_rate = float(momentum), float(rate)
        self._rule = OuterRule()

    def forget(self) -> None:
        """The next exchange counts as the first: its average is taken as it is."""
        self.slow, self.velocity = None, []

    def begin(self, weights: Sequence[Any]) -> None:
        """Starts from these weights, without any velocity."""
        self.slow = [_copy(value) for value in weights]
        self.velocity = [_copy(value) for value in weights]
        for velocity in self.velocity:
            velocity[...] = 0

    def take(self, weights: Sequence[Any]) -> None:
        """Goes on from these weights, which all replicas have agreed on, and keeps the velocity."""
        for slow, value in zip(self.slow or (), weights):
            slow[...] = value

    def step(
        self, weights: Sequence[Any], gaps: Sequence[Any] = (), labels: Sequence[Label] = ()
    ) -> None:
        """Replaces the average by the new slow weights. `gaps` are from Weights.gaps: there is no
        average there, so the weights stay as they are, and the momentum ends. `labels` are from
        Weights.labels."""
        if self.slow is None:
            self.begin(weights)
            return
        for k, part in gaps:
            _flat(self.slow[k])[part] = _flat(weights[k])[part]
            _flat(self.velocity[k])[part] = 0
        for k, each in enumerate(zip(weights, self.slow, self.velocity)):
            value, slow, velocity = map(_flat, each)
            if len(value):
                self._step_one(k, labels[k] if labels else (str(k), False), value, slow, velocity)

    def _step_one(self, k: int, label: Label, value: Any, slow: Any, velocity: Any) -> None:
        change = slow - value
        step = self._rule.choose(self._terms, k, label, slow, value, change)
        if step.warning:
            _log.warning("%s", step.warning.decode(errors="replace"))
        if step.only_averages:
            velocity[...] = 0
            slow[...] = value
            return
        if not value.all():
            is_pruned = (value == 0) & (slow != 0)
            change[is_pruned] = velocity[is_pruned] = 0
        is_chosen, rate = self._terms.chosen, self._terms.outer_rate
        momentum = step.momentum if is_chosen else self._terms.outer_momentum
        velocity *= momentum
        velocity += change
        # Nesterov's formula with slow = value + change.
        if not is_chosen and rate != 1:
            value += (1 - rate) * change
        value -= (step.lead if is_chosen else rate * momentum) * velocity
        if math.isfinite(step.low) or math.isfinite(step.high):
            value[...] = value.clip(step.low, step.high)
        slow[...] = value


def _flat(value: Any) -> Any:
    """A view of the elements in the order of memory."""
    return value.as_strided([value.numel()], [1]) if hasattr(value, "clone") else value.reshape(-1)


def _copy(value: Any) -> Any:
    return value.clone() if hasattr(value, "clone") else value.copy()
