"""EpochLoop: lets a callback decide how many epochs a transformers Trainer runs.

The Trainer fixes that number before its callbacks begin:

    num_train_epochs, steps_in_epoch, ... = self.set_initial_training_values(...)
    on_train_begin()
    for epoch in range(epochs_trained, num_train_epochs):
        ...
        if control.should_training_stop:
            break

But a replica learns its step only when it joins the others, in on_train_begin. It needs further
epochs if its step goes back, and none if the others have finished. So that public method is made to
return an EpochCount, which `range` reads only after on_train_begin.
"""

from __future__ import annotations

import contextlib
import inspect
import sys
from collections.abc import Iterator
from typing import Any

import transformers


class EpochCount(float):
    """The planned number of epochs. Only as the end of a `range` it stands for `end`."""

    planned: int
    end: int
    steps_in_epoch: int

    def __index__(self) -> int:
        return self.end

    def __format__(self, form: str) -> str:
        return format(self.planned, form)


@contextlib.contextmanager
def adjustable_epochs(trainer: Any) -> Iterator[None]:
    """Call Trainer.train within this."""
    plan = trainer.set_initial_training_values

    def plan_with_count(*arguments: object, **named: object) -> tuple[object, ...]:
        epochs, steps_in_epoch, *rest = plan(*arguments, **named)
        count = EpochCount(epochs)
        count.planned, count.end, count.steps_in_epoch = epochs, epochs, steps_in_epoch
        return count, steps_in_epoch, *rest

    trainer.set_initial_training_values = plan_with_count
    try:
        yield
    finally:
        del trainer.set_initial_training_values


class EpochLoop:
    """Create it in on_train_begin, and call `skip` or `lift_limit` before that returns.

    It has no effect on a subclass that has replaced the loop with a different one.

    Attributes:
      trainer: the calling Trainer, which a callback is not given.
    """

    def __init__(self) -> None:
        self.trainer = _calling_trainer()
        state = self.trainer.state
        self._count, self._planned_left = EpochCount(), sys.maxsize
        if isinstance(count := state.num_train_epochs, EpochCount):
            self._count, state.num_train_epochs = count, count.planned
            self._planned_left = count.planned - state.global_step // count.steps_in_epoch

    def skip(self) -> None:
        """The Trainer will run no epoch."""
        self._count.end = 0

    def lift_limit(self) -> None:
        """The Trainer will run epochs until a callback sets `should_training_stop`."""
        self._count.end = sys.maxsize  # as the Trainer does itself for data without a length

    def count_epoch(self) -> bool:
        """Call it after each epoch. Returns whether the Trainer's own loop would have ended."""
        self._planned_left -= 1
        return self._planned_left <= 0


def _calling_trainer() -> Any:
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(trainer := frame.f_locals.get("self"), transformers.Trainer):
            return trainer
        frame = frame.f_back
    raise RuntimeError("MeshCallback works only in a transformers.Trainer, or a subclass of it")
