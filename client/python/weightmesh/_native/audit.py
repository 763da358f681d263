"""Binds src/ranks/audit_hook.cc, which watches some of Python's audit events at little cost."""

from __future__ import annotations

import ctypes
from typing import Any, Callable
from collections.abc import Sequence

from .library import library


def add_audit_hook(hook: Callable[[str, tuple[Any, ...]], None], events: Sequence[str]) -> None:
    """As sys.addaudithook, but Python runs no code for any other event."""
    prototype = ctypes.PYFUNCTYPE(None, ctypes.py_object, ctypes.c_void_p, ctypes.c_size_t)
    names = (ctypes.c_char_p * len(events))(*map(str.encode, events))
    prototype(("weightmesh_add_audit_hook", library()))(hook, names, len(events))
