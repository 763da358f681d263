"""The outer optimizer for a fixed number of local steps, as in DiLoCo and SlowMo.

After each sync it treats the change of the averaged weights as a gradient, and applies momentum to
it. That makes up for syncing rarely. With fragments or "auto" the C library does this instead.
"""

from __future__ import annotations

import logging
import math
import operator
import sys
from typing import Any
from collections.abc import Sequence

from .._base.types import Array
from .._model.pieces import Piece, batches, flat
from .._native import library as _library
from .._values.values import is_tensor
from .outer_kernels import Label, OuterRule, Step

_log = logging.getLogger("weightmesh")

# If the user gives only one of `outer_rate` and `outer_momentum`, these supply the other. The rate
# is that of the DiLoCo paper. With few local steps, syncs are frequent and a high momentum
# overshoots.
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
        self._options = _library.Streaming(local_steps=local_steps)
        if momentum is None and rate is None:
            self._options.chosen = _library.CHOOSE_RATE | _library.CHOOSE_MOMENTUM
        else:
            usual = _MOMENTUM_OF_FEW if local_steps <= _FEW_STEPS else _MOMENTUM
            momentum = usual if momentum is None else momentum
            rate = rate or _RATE
            self._options.outer_momentum, self._options.outer_rate = float(momentum), float(rate)
        self._rule = OuterRule()

    def forget(self) -> None:
        """The next exchange counts as the first: its average is taken as it is."""
        self.slow, self.velocity = None, []

    def begin(self, weights: Sequence[Array]) -> None:
        """Starts from these weights, without any velocity."""
        self.slow = [_copy(value) for value in weights]
        self.velocity = [_copy(value) for value in weights]
        for velocity in self.velocity:
            velocity[...] = 0

    def take(self, weights: Sequence[Array]) -> None:
        """Goes on from these weights, which all replicas have agreed on, and keeps the velocity."""
        for slow, value in zip(self.slow or (), weights):
            slow[...] = value

    def step(
        self,
        weights: Sequence[Array],
        gaps: Sequence[tuple[int, slice]] = (),
        labels: Sequence[Label] = (),
    ) -> None:
        """Replaces the averaged `weights` by the result of the outer step, in place.

        `gaps`, from Weights.gaps, are the ranges for which no average arrived. They stay as they
        are, and lose their velocity. `labels` come from Weights.labels.
        """
        if self.slow is None:
            self.begin(weights)
            return
        buffers = [list(map(flat, each)) for each in (weights, self.slow, self.velocity)]
        values, slows, velocities = buffers
        for k, part in gaps:
            slows[k][part], velocities[k][part] = values[k][part], 0
        pairs = {k: (slows[k], value) for k, value in enumerate(values) if len(value)}
        steps = {}
        for k, step, has_zero in self._rule.choose(self._options, labels, pairs):
            if step.warning:
                _log.warning("%s", step.warning.decode(errors="replace"))
            if step.only_averages:
                slows[k][...], velocities[k][...] = values[k], 0
            else:
                steps[k] = step, has_zero
        for batch in batches((k, 0, len(values[k])) for k in steps):
            self._move(batch, buffers, [steps[k] for k, _, _ in batch])

    def _move(self, batch: list[Piece], buffers: list[Any], steps: list[tuple[Step, bool]]) -> None:
        """Applies the update to one batch of pieces. `buffers` has weights, slow and velocity."""
        values, slows, velocities = ([each[k][a:b] for k, a, b in batch] for each in buffers)
        changes = _each("sub", slows, values)
        for n, (_, has_zero) in enumerate(steps):
            if has_zero:
                # A weight that the script has pruned to 0 must stay 0.
                is_pruned = (values[n] == 0) & (slows[n] != 0)
                changes[n][is_pruned] = velocities[n][is_pruned] = 0
        is_chosen = self._options.chosen  # by the library, because the user has given no values
        rate = self._options.outer_rate
        momentum = self._options.outer_momentum
        _each("mul_", velocities, [step.momentum if is_chosen else momentum for step, _ in steps])
        _each("add_", velocities, changes)
        # Nesterov's formula with slow = value + change.
        if not is_chosen and rate != 1:
            _each("add_", values, _each("mul", changes, [1 - rate] * len(steps)))
        leads = [step.lead if is_chosen else rate * momentum for step, _ in steps]
        _each("sub_", values, _each("mul", velocities, leads))
        for value, slow, (step, _) in zip(values, slows, steps):
            if math.isfinite(step.low) or math.isfinite(step.high):
                value[...] = value.clip(step.low, step.high)
            slow[...] = value


def _each(name: str, lefts: list[Any], rights: list[Any]) -> Any:
    """Applies an operator such as "add_" to each pair; for tensors in one `_foreach` call."""
    if is_tensor(lefts[0]):
        return getattr(sys.modules["torch"], f"_foreach_{name}")(lefts, rights)
    function = getattr(operator, f"i{name[:-1]}" if name.endswith("_") else name)
    return list(map(function, lefts, rights))


def _copy(value: Array) -> Array:
    return value.clone() if hasattr(value, "clone") else value.copy()
