"""Keeps bytes from another machine away from a layer's `set_extra_state`.

A machine that joins a training run loads a peer's state_dict. That includes *extra state*: whatever
a layer returns from get_extra_state(). Layers such as those of Transformer Engine and ModelOpt
unpickle their extra state, from the memory of whatever tensor they get. Unpickling can run any
code, so extra state that may be a pickle is never taken from a peer. The layer keeps its own.
"""

from __future__ import annotations

import collections
import logging
from collections.abc import Mapping, MutableMapping

_log = logging.getLogger("weightmesh")

EXTRA = "_extra_state"  # the suffix of extra state's key in a state_dict
_BYTES = "bytes"  # stands for all element types that could carry a pickle


def holds_bytes(value: object) -> bool:
    """Whether a nested value contains bytes, or tensors or arrays of 8-bit integers."""
    return _BYTES in _element_types(value)


def may_replace(name: str, own: object, received: object) -> bool:
    """Whether the extra state `received` from a peer may replace our `own`.

    That is so only if ours holds no bytes, and the peer's has no element type that ours lacks.
    """
    if holds_bytes(own):
        return False
    new_types = _element_types(received) - _element_types(own)
    if new_types:
        _log.warning(
            "%s stays as it is: the run's holds %s and this replica's does not, and a layer might "
            "unpickle that. Let get_extra_state return tensors of the same types from the start",
            name,
            " and ".join(sorted(new_types)),
        )
    return not new_types


def keep_own(received: object, own: object) -> None:
    """In a peer's nested state, replaces all unsafe extra state by our own, in place."""
    if isinstance(received, (list, tuple)):
        for k, item in enumerate(received):
            keep_own(item, own[k] if isinstance(own, (list, tuple)) and k < len(own) else None)
    elif isinstance(received, MutableMapping):
        own = own if isinstance(own, Mapping) else {}
        for key, item in received.items():
            if not str(key).endswith(EXTRA):
                keep_own(item, own.get(key))
            elif not may_replace(key, own.get(key), item):
                received[key] = own.get(key)


def _element_types(value: object) -> set[str]:
    """The dtypes of all tensors and arrays in a nested value. All byte-like ones are _BYTES."""
    if isinstance(value, (bytes, bytearray)):
        return {_BYTES}
    if hasattr(value, "dtype") and not isinstance(value, (str, float)):
        name = str(value.dtype).rpartition(".")[2]  # without "torch."
        is_bytes = name in ("uint8", "int8") or name.startswith("|S")  # the last is NumPy's bytes
        return {_BYTES if is_bytes else name}
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, (list, tuple, set, frozenset, collections.deque)):
        return set().union(*map(_element_types, value))
    return set()
