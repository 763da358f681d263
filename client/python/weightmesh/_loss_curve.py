"""Tells from the training loss when its steep first part is over."""
from __future__ import annotations

import logging
import math

_log = logging.getLogger("weightmesh")

# Fewer losses are too noisy to judge.
_LOSSES_MIN = 200
# The steep part is over when the last doubling of the steps brought at most this share of the fall.
_LAST_SHARE_MAX = 0.15
# A loss that has fallen by less than this share of itself is flat.
_FALL_MIN = 0.05
# A flat loss may belong to a trained model, or to one that has not begun to learn. So it tells as
# little as no loss. In both cases the steep part counts as over after this step.
STEPS_BLIND = 1000
_MEANS_MAX = 64


class LossCurve:
    """Keeps the curve as the means of at most 64 stretches of equal length."""

    def __init__(self):
        self._first = None  # the mean of the first losses
        self._means = []
        self._length = 5  # of a stretch
        self._sum = 0.0  # of the stretch that is not full yet
        self._count = 0
        self._blind_steps = 0

    def add(self, loss: float) -> None:
        if not math.isfinite(loss):  # an overflow in half precision
            return
        self._sum += loss
        self._count += 1
        if self._count < self._length:
            return
        self._means.append(self._sum / self._count)
        self._sum, self._count = 0.0, 0
        if self._first is None:
            self._first = self._means[0]
        if len(self._means) == _MEANS_MAX:
            self._means = [(a + b) / 2 for a, b in zip(self._means[::2], self._means[1::2])]
            self._length *= 2

    def has_flattened(self, steps: int) -> bool:
        """Call it once a step; `steps` are those of the run."""
        count = len(self._means)
        if not count and not self._count:
            self._blind_steps += 1
            if self._blind_steps == 2 and steps < STEPS_BLIND:
                _log.warning(
                    "the mesh does not see the loss, so local steps begin after step %d. To begin "
                    "when the loss has left its steep part, call mesh.step(loss); or set "
                    "local_steps_from",
                    STEPS_BLIND,
                )
        # A trainer may give its loss only now and then.
        if count < 4 or (count * self._length < _LOSSES_MIN and steps < STEPS_BLIND):
            return steps >= STEPS_BLIND
        before, last = _mean(self._means[count // 4 : count // 2]), _mean(self._means[count // 2 :])
        fall = self._first - last
        if fall <= _FALL_MIN * abs(self._first):
            return steps >= STEPS_BLIND
        return before - last <= _LAST_SHARE_MAX * fall

    def dump(self) -> list:
        """For a replica that joins: it has not seen the beginning of the curve."""
        return [self._first, self._means, self._length]

    def load(self, dumped: list) -> None:
        self._first, self._means, self._length = dumped
        self._sum, self._count = 0.0, 0


def _mean(values):
    return sum(values) / len(values)
