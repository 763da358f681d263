"""Tells of each call of an optimizer's `step`, on the thread that makes it.

It tells nothing before PyTorch 2.0, under torch.compile, and when a CUDA graph is replayed.
"""

from __future__ import annotations

import importlib
import threading
import weakref
from typing import Any, Protocol

import torch


class Listener(Protocol):
    def note_call(self, optimizer: Any, is_wrapper: bool) -> None:
        """`is_wrapper`: the call has made another optimizer step."""


listeners: weakref.WeakValueDictionary[int, Listener] = weakref.WeakValueDictionary()  # by id

_thread = threading.local()
_is_compiling = getattr(getattr(torch, "compiler", None), "is_compiling", None) or getattr(
    torch._utils, "is_compiling", lambda: False
)


def _before(*unused: Any) -> None:
    if not _is_compiling():  # a side effect would make it compile again, or break the graph
        _thread.ended = None


def _after(optimizer: Any, *unused: Any) -> None:
    if _is_compiling():
        return
    inner, _thread.ended = getattr(_thread, "ended", None), id(optimizer)
    if inner == id(optimizer):  # a subclass has called the `step` of its base
        return
    for reference in listeners.valuerefs():
        if (listener := reference()) is not None:
            listener.note_call(optimizer, is_wrapper=inner is not None)


# The hooks stay for good: a change of their list breaks a step that another thread is taking.
_hooks = importlib.import_module("torch.optim.optimizer")
if hasattr(_hooks, "register_optimizer_step_post_hook"):
    _hooks.register_optimizer_step_pre_hook(_before)
    _hooks.register_optimizer_step_post_hook(_after)
