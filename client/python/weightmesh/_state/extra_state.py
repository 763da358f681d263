"""Keeps another replica's bytes away from set_extra_state.

Layers such as those of Transformer Engine and ModelOpt unpickle their extra state. They do so with
the memory of whatever tensor they get, and that can run any code.
"""

from __future__ import annotations

import collections
import logging
from typing import Any, Mapping, MutableMapping

_log = logging.getLogger("weightmesh")

EXTRA = "_extra_state"  # the end of its name in a state_dict
_BYTES = "bytes"


def holds_bytes(value: Any) -> bool:
    return _BYTES in _element_types(value)


def may_replace(name: str, own: Any, received: Any) -> bool:
    """Only if neither holds bytes, and `own` has arrays of each type that `received` has."""
    if holds_bytes(own):
        return False
    strange = _element_types(received) - _element_types(own)
    if strange:
        _log.warning(
            "%s stays as it is: the run's holds %s and this replica's does not, and a layer might "
            "unpickle that. Let get_extra_state return tensors of the same types from the start",
            name,
            " and ".join(sorted(strange)),
        )
    return not strange


def keep_own(received: Any, own: Any) -> None:
    """Changes a peer's state_dict, which may be or contain that of a module, so that it is safe."""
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


def _element_types(value: Any) -> set[str]:
    if isinstance(value, (bytes, bytearray)):
        return {_BYTES}
    if hasattr(value, "dtype") and not isinstance(value, (str, float)):
        name = str(value.dtype).rpartition(".")[2]
        return {_BYTES if name in ("uint8", "int8") or name.startswith("|S") else name}
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, (list, tuple, set, frozenset, collections.deque)):
        return set().union(*map(_element_types, value))
    return set()
