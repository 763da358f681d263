"""Notifies listeners of each `optimizer.step()` in the process, on the calling thread.

A Mesh listens, to learn which optimizers train its model and how often they update it. This uses
PyTorch's global step hooks. So it sees nothing under torch.compile, or when a
CUDA graph is replayed. tracked_optimizer.py has fallbacks for those cases.
"""

from __future__ import annotations

import threading
import weakref
from typing import Protocol

import torch
from torch.compiler import is_compiling
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)


class Listener(Protocol):
    def note_call(self, optimizer: torch.optim.Optimizer, is_wrapper: bool) -> None:
        """`optimizer` has stepped. `is_wrapper` says that it stepped another optimizer inside."""


listeners: weakref.WeakValueDictionary[int, Listener] = weakref.WeakValueDictionary()  # by id

_thread = threading.local()  # `ended` is the id of the optimizer that finished last


def _before(*unused: object) -> None:
    if not is_compiling():  # a side effect would cause a recompilation or a graph break
        _thread.ended = None


def _after(optimizer: torch.optim.Optimizer, *unused: object) -> None:
    """PyTorch's hook after each optimizer step. It tells the listeners, once for each call."""
    if is_compiling():
        return
    # `_before` has cleared `ended`, so any value comes from a step nested within this one.
    inner = getattr(_thread, "ended", None)
    _thread.ended = id(optimizer)
    if inner == id(optimizer):  # a subclass has called the `step` of its base
        return
    for reference in listeners.valuerefs():
        if (listener := reference()) is not None:
            listener.note_call(optimizer, is_wrapper=inner is not None)


# The hooks are never removed, because changing their list would break a step on another thread.
register_optimizer_step_pre_hook(_before)
register_optimizer_step_post_hook(_after)
