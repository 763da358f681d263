"""Loads libweightmesh.so, whose functions declarations.py describes.

That C library connects a training process to the local daemon, and mixes other machines' weights
into the model.
"""

from __future__ import annotations

import ctypes
import functools
import importlib.util
import os
from typing import Any

from .._base.version import VERSION
from . import declarations as c


def library_path() -> str:
    """$WEIGHTMESH_LIBRARY, the library in the wheel, or the name of the system's."""
    # The import system finds it also in an editable install, which may then compile it again.
    in_wheel = importlib.util.find_spec("weightmesh.libweightmesh")
    usual = (in_wheel and in_wheel.origin) or "libweightmesh.so.1"
    return os.environ.get("WEIGHTMESH_LIBRARY") or usual


@functools.lru_cache(maxsize=None)
def library() -> ctypes.CDLL:
    """Loads the library, once."""
    return _load(library_path())


def message(handle: ctypes.c_void_p | None) -> str:
    """Why the last call on the handle did not return OK, and what to do."""
    return library().weightmesh_message(handle).decode(errors="replace")


def object_at(context: int) -> Any:
    """The Python object whose id() a callback of the library has got as its context."""
    return ctypes.cast(context, ctypes.py_object).value


def c_text(what: str, text: str) -> bytes:
    """Encodes a name. Raises ValueError for a NUL, at which C would silently end the name."""
    if "\0" in text:
        raise ValueError(f"{what} is {text!r:.200}, which has a NUL character; remove it")
    return text.encode()


def _load(path: str) -> ctypes.CDLL:
    """Loads the library, and declares its functions. Raises ImportError if it does not fit."""
    try:
        loaded = ctypes.CDLL(path)
        loaded.weightmesh_version.restype = ctypes.c_char_p
        version = loaded.weightmesh_version().decode()
    except (OSError, AttributeError) as error:
        raise ImportError(
            f"cannot use {path}: {error}. Install the wheel of weightmesh for this platform, or "
            "build libweightmesh and set WEIGHTMESH_LIBRARY to the path of libweightmesh.so"
        ) from error
    if version != VERSION:
        raise ImportError(
            f"{path} is libweightmesh {version}, and the Python package is {VERSION}. "
            "Install the library of the same release, or unset WEIGHTMESH_LIBRARY if that names it"
        )
    for name, types in c.FUNCTIONS.items():
        function = getattr(loaded, f"weightmesh_{name}")
        function.restype, *function.argtypes = types
    return loaded
