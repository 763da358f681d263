"""Passes: finds the training steps in a script's forward and backward passes.

Under `weightmesh run --ddp` the script is unchanged and does not announce its steps. But all ranks
must count them alike, to sync their weights and to match their collectives. The hooks in PyTorch
report each pass here, and these rules apply:

- A step ends with a backward pass in which DDP averages gradients. Optimizer calls cannot count,
  because a script may skip them on one machine.
- In a GAN, one model's backward pass comes while the other's graph is open. Both are in one step.
- Under FSDP2 a step also includes all further passes that accumulate into its gradients.

In one step the hooks call `begins_step` and `on_step_start`, add the forward pass to `open`, and
call `on_backward`. They also set `is_in_backward`, fill `hooked` and `accumulating`, and clear
`awaits_update` when an optimizer has stepped.
"""

from __future__ import annotations

import collections
import contextlib
import statistics
import time
from typing import NamedTuple
from collections.abc import Iterator

import torch

# A graph that is still open after so many backward passes of other models was abandoned.
_BACKWARDS_OF_STEP_MAX = 8
_TIMED_STEPS = 9  # the step time is the median of this many, which ignores evaluations and pauses


class Forward(NamedTuple):
    """A forward pass that awaits its backward pass."""

    syncs_gradients: bool  # it ran outside no_sync
    is_training: bool  # the mode of the module


class _Internal:
    """The block of Passes.internal, in which PyTorch records no gradients.

    Each step enters it several times, and PyTorch's own context managers would cost more than the
    work inside.
    """

    def __init__(self, passes: Passes) -> None:
        self._passes = passes

    def __enter__(self) -> None:
        self._began, self._had_gradients = time.monotonic(), torch.is_grad_enabled()
        self._was_internal, self._passes.is_internal = self._passes.is_internal, True
        self._mode = torch.inference_mode(False) if torch.is_inference_mode_enabled() else None
        if self._mode is not None:
            self._mode.__enter__()
        torch.set_grad_enabled(False)

    def __exit__(self, *unused: object) -> None:
        if self._mode is not None:
            self._mode.__exit__(None, None, None)
        torch.set_grad_enabled(self._had_gradients)
        self._passes.is_internal = self._was_internal
        if not self._was_internal:
            self._passes.internal_seconds += time.monotonic() - self._began


class Passes:
    """Counts one rank's steps, and knows in which part of a step the script is.

    A `model` is the id of a DDP wrapper. A forward pass is *open* until its backward pass.
    """

    def __init__(self) -> None:
        self.step = 0  # the completed steps
        self.starts = 0  # the steps that have begun, also those that never got a backward pass
        self.collective_step = 0  # the step of the last collective across machines
        self.step_seconds = 0.0  # the usual time of a step, without this package's own work
        self.usual_tokens = 1.0  # in a pass, if the loss is weighted by them (token_counts.py)
        self.is_in_backward = False
        self.is_internal = False  # see `internal`
        self.internal_seconds = 0.0  # spent there so far
        self.is_uninterruptible = False  # see `uninterruptible`
        self.awaits_update = False  # no optimizer has stepped since the last backward pass
        self.is_in_join = False  # the script is within PyTorch's Join, for uneven inputs
        self.may_be_uneven = False  # the script has used Join since the last collective
        self.open: dict[int, Forward] = {}
        # With several models, hooks on their outputs show which of them a backward pass reaches.
        self.hooked: set[int] = set()
        # The models whose open pass has not begun a step only because it accumulates gradients.
        self.accumulating: set[int] = set()
        # By model: the values of `module.training` in the passes that got a backward pass.
        self._trained_modes: dict[int, set[bool]] = {}
        self._backwards = 0  # the backward passes that have averaged gradients in this step
        # Gradients have been averaged since the step began, so the next forward pass may begin one.
        self._has_step_ended = True
        self._timed_from: float | None = None
        self._times: collections.deque[float] = collections.deque(maxlen=_TIMED_STEPS)

    def internal(self) -> _Internal:
        """Surrounds this package's own work: no hook acts, and the time is not the script's."""
        return _Internal(self)

    @contextlib.contextmanager
    def uninterruptible(self) -> Iterator[None]:
        """Surrounds collectives within the machine, during which no weights may change."""
        before, self.is_uninterruptible = self.is_uninterruptible, True
        try:
            yield
        finally:
            self.is_uninterruptible = before

    def busy_seconds(self) -> float:
        """A clock that stands still during this package's own work."""
        return time.monotonic() - self.internal_seconds

    def is_evaluation(self, model: int, is_training: bool) -> bool:
        """Whether a forward pass with gradients is an evaluation.

        Eval mode alone does not show that, because some scripts train in it to avoid dropout. So
        the model must also have been trained only in training mode so far.
        """
        return not is_training and self._trained_modes.get(model) == {True}

    def has_open_graph(self) -> bool:
        """Whether a trained model has made a forward pass that still awaits its backward pass."""
        has_any = not self._trained_modes.keys().isdisjoint(self.open)
        return has_any and self._backwards < _BACKWARDS_OF_STEP_MAX

    def begins_step(self, model: int) -> bool:
        """Whether this model's forward pass, which has gradients, is the first of a new step."""
        # While another model's graph is open, this pass belongs to the same step, as in a GAN. But
        # a model that repeats its own open pass has abandoned that graph.
        return self._has_step_ended and (model in self.open or not self.has_open_graph())

    def on_new_model(self, model: int) -> None:
        """The script has wrapped a model, so its next forward pass begins a step."""
        self._has_step_ended, self.usual_tokens = True, 1.0
        self._trained_modes.pop(model, None)  # Python reuses the id of a deleted model
        self.open.clear()

    def on_step_start(self) -> None:
        """Drops the abandoned graphs, and measures the time since the last step began."""
        self._has_step_ended, self._backwards = False, 0
        self.starts += 1
        self.open.clear()
        now = self.busy_seconds()
        if self._timed_from is not None:
            self._times.append(now - self._timed_from)
            self.step_seconds = max(statistics.median_low(self._times), 0)
        self._timed_from = now

    def prolong_step(self) -> None:
        """The next passes and their update belong to the step that has just ended."""
        self._has_step_ended = False

    def on_cleared_gradients(self, model: int) -> None:
        """Notes that the script has cleared its gradients, so the next backward pass is a new step.

        The forward pass had looked like accumulation, because a machine that has skipped an update
        may clear its gradients only after that pass.
        """
        if model in self.accumulating:
            self.accumulating.clear()
            self._backwards = 0

    def on_backward(self, model: int) -> None:
        """Closes the model's open pass. The first one that averages gradients counts the step."""
        self.accumulating.discard(model)
        modes = self._trained_modes.setdefault(model, set())
        if (forward := self.open.pop(model, None)) is None:
            return
        modes.add(forward.is_training)
        self.awaits_update = True
        if forward.syncs_gradients:
            if not self._backwards:
                self.step += 1
            self._backwards += 1
            self._has_step_ended = True

    def on_collective(self, highest_step: int) -> None:
        """After a collective across machines, ranks with fewer batches adopt the highest step."""
        self.step = self.collective_step = max(self.step, highest_step)
        self.may_be_uneven = self.is_in_join
