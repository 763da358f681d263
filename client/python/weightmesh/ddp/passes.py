"""Passes: finds the steps in a script's forward and backward passes.

A step ends with a backward pass in which DDP averages gradients, so all ranks count alike. Calls of
optimizers cannot count, because a GradScaler may skip them on one machine. In a GAN one model's
backward pass comes while the other's graph is open, and both belong to one step.
"""

from __future__ import annotations

import collections
import statistics
import time

_BACKWARDS_OF_STEP_MAX = 8
_TIMED_STEPS = 9


class Passes:
    """A model is any number that names it."""

    def __init__(self) -> None:
        self.step = 0
        self.step_seconds = 0.0
        self.waited_seconds = 0.0  # the caller adds the time that is no training
        self.is_in_backward = False
        self.open: dict[int, bool] = {}  # models that await a backward pass, and whether it syncs
        self._trained: set[int] = set()
        self._backwards = 0  # that have synced, since the last gate
        self._needs_gate = True
        self._timed_from: float | None = None
        self._times: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)

    def begins_step(self, model: int) -> bool:
        """Of a forward pass with gradients."""
        goes_on = self._trained.intersection(self.open) and model not in self.open
        return self._needs_gate and (not goes_on or self._backwards >= _BACKWARDS_OF_STEP_MAX)

    def note_new_model(self) -> None:
        self._needs_gate = True
        self.open.clear()

    def note_gate(self) -> None:
        self._needs_gate, self._backwards = False, 0
        self.open.clear()
        now = time.monotonic() - self.waited_seconds
        if self._timed_from is not None:
            self._times.append(now - self._timed_from)
            self.step_seconds = max(statistics.median_low(self._times), 0)
        self._timed_from = now

    def note_backward(self, model: int) -> None:
        self._trained.add(model)
        if self.open.pop(model, False):
            self.step += not self._backwards
            self._backwards += 1
            self._needs_gate = True
