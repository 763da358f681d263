"""EpochLoop: lets a callback decide how many epochs a transformers Trainer runs.

The Trainer fixes that number before its callbacks begin, and then runs

    on_train_begin()
    for epoch in range(epochs_trained, num_train_epochs):
        ...
        if control.should_training_stop:
            break

But a replica learns its step only when it joins the others, in on_train_begin. It needs further
epochs if its step goes back, and none if the others have finished. No release of transformers has a
hook for that, so this module assigns to the local variable `num_train_epochs`, as a debugger would.
"""

from __future__ import annotations

import ctypes
import inspect
import sys
from types import FrameType
from typing import Any

import transformers


class EpochLoop:
    """Create it in on_train_begin, and call `skip` or `lift_limit` before that returns.

    It has no effect on a subclass that has replaced the loop with a different one.

    Attributes:
      trainer: the calling Trainer, which a callback is not given.
    """

    def __init__(self) -> None:
        frame = _trainers_frame()
        variables = frame.f_locals
        self.trainer: Any = variables["self"]
        self._frame: FrameType | None = None
        self._planned_left = sys.maxsize
        if "epochs_trained" in variables and "num_train_epochs" in variables:
            self._frame = frame
            self._planned_left = variables["num_train_epochs"] - variables["epochs_trained"]

    def skip(self) -> None:
        """The Trainer will run no epoch."""
        self._set_end(0)

    def lift_limit(self) -> None:
        """The Trainer will run epochs until a callback sets `should_training_stop`."""
        self._set_end(sys.maxsize)  # as the Trainer does itself for data without a length

    def count_epoch(self) -> bool:
        """Call it after each epoch. Returns whether the Trainer's own loop would have ended."""
        self._planned_left -= 1
        return self._planned_left <= 0

    def _set_end(self, epoch: int) -> None:
        frame, self._frame = self._frame, None  # a kept frame would keep the last batch alive
        if frame is not None:
            frame.f_locals["num_train_epochs"] = epoch
            if sys.version_info < (3, 13):  # there f_locals is a copy; see PEP 667
                ctypes.pythonapi.PyFrame_LocalsToFast(ctypes.py_object(frame), ctypes.c_int(0))


def _trainers_frame() -> FrameType:
    """The innermost running method of a Trainer."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), transformers.Trainer):
            return frame
        frame = frame.f_back
    raise RuntimeError("MeshCallback works only in a transformers.Trainer, or a subclass of it")
