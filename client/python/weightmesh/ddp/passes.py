"""Passes: finds the steps in a script's forward and backward passes.

A step ends with a backward pass in which DDP averages gradients, so all ranks count alike. Calls of
optimizers cannot count, because a script may skip them on one machine. In a GAN, one model's
backward pass comes while the other's graph is open, and both belong to one step. Under FSDP2 a
step also takes in all further passes that accumulate into its gradients.
"""

from __future__ import annotations

import collections
import contextlib
import statistics
import time
from typing import Iterator, NamedTuple

import torch

# A graph that is still open after so many backward passes of other models was abandoned.
_BACKWARDS_OF_STEP_MAX = 8
_TIMED_STEPS = 9  # their median ignores evaluations and the starts of epochs


class Forward(NamedTuple):
    """A forward pass that awaits its backward pass."""

    syncs_gradients: bool  # it ran outside no_sync
    is_training: bool  # the mode of the module


class Passes:
    """Counts one rank's steps, and knows in which part of a step the script is.

    A `model` is the id of a Wrapper. A forward pass is *open* until its backward pass.
    """

    def __init__(self) -> None:
        self.step = 0
        self.starts = 0  # of steps, also of those without a backward pass
        self.collective_step = 0  # the step of the last collective across machines
        self.step_seconds = 0.0
        self.is_in_backward = False
        self.is_internal = False  # see `internal`
        self.is_uninterruptible = False  # see `uninterruptible`
        self.awaits_update = False  # no optimizer has stepped since the last backward pass
        self.is_in_join = False
        self.may_be_uneven = False  # the script has used Join since the last collective
        self.open: dict[int, Forward] = {}
        # With several models, hooks on their outputs show which of them a backward pass reaches.
        self.hooked: set[int] = set()
        self.accumulating: set[int] = set()  # their open pass would otherwise have begun a step
        self._trained_modes: dict[int, set[bool]] = {}  # of the passes that had a backward pass
        self._backwards = 0  # that have synced gradients in this step
        self._has_step_ended = True
        self._internal_seconds = 0.0
        self._timed_from: float | None = None
        self._times: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)

    @contextlib.contextmanager
    def internal(self) -> Iterator[None]:
        """Surrounds this package's own work: no hook acts, and the time is not the script's."""
        began, was_internal, self.is_internal = time.monotonic(), self.is_internal, True
        try:
            with torch.inference_mode(False), torch.no_grad():
                yield
        finally:
            self.is_internal = was_internal
            if not was_internal:
                self._internal_seconds += time.monotonic() - began

    @contextlib.contextmanager
    def uninterruptible(self) -> Iterator[None]:
        """Surrounds collectives of PyTorch within the machine, between which no average fits."""
        before, self.is_uninterruptible = self.is_uninterruptible, True
        try:
            yield
        finally:
            self.is_uninterruptible = before

    def is_evaluation(self, model: int, is_training: bool) -> bool:
        """Whether a forward pass with gradients is an evaluation.

        Eval mode alone does not show that, because some scripts train in it to avoid dropout.
        """
        return not is_training and self._trained_modes.get(model) == {True}

    def has_open_graph(self) -> bool:
        """Whether a trained model has made a forward pass that still awaits its backward pass."""
        has_any = not self._trained_modes.keys().isdisjoint(self.open)
        return has_any and self._backwards < _BACKWARDS_OF_STEP_MAX

    def begins_step(self, model: int) -> bool:
        """Whether this model's forward pass, which has gradients, is the first of a new step."""
        return self._has_step_ended and (model in self.open or not self.has_open_graph())

    def on_new_model(self, model: int) -> None:
        self._has_step_ended = True
        self._trained_modes.pop(model, None)  # Python reuses the id of a deleted model
        self.open.clear()

    def on_step_start(self) -> None:
        self._has_step_ended, self._backwards = False, 0
        self.starts += 1
        self.open.clear()
        now = time.monotonic() - self._internal_seconds
        if self._timed_from is not None:
            self._times.append(now - self._timed_from)
            self.step_seconds = max(statistics.median_low(self._times), 0)
        self._timed_from = now

    def on_cleared_gradients(self, model: int) -> None:
        """Call it before a backward pass if the gradients were cleared, so that it counts as a new
        step.

        A machine that has skipped an update may clear them only after the forward pass.
        """
        if model in self.accumulating:
            self.accumulating.clear()
            self._backwards = 0

    def on_backward(self, model: int) -> None:
        self.accumulating.discard(model)
        modes = self._trained_modes.setdefault(model, set())
        if (forward := self.open.pop(model, None)) is None:
            return
        modes.add(forward.is_training)
        self.awaits_update = True
        if forward.syncs_gradients:
            self.step += not self._backwards
            self._backwards += 1
            self._has_step_ended = True

    def on_collective(self, highest_step: int) -> None:
        """Ranks that had fewer batches count like the others from now on."""
        self.step = self.collective_step = max(self.step, highest_step)
        self.may_be_uneven = self.is_in_join
