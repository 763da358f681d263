"""The collectives of Python objects, for process groups that span machines.

PyTorch's own versions first exchange the sizes and then the data, and a machine might die in
between. These need only one collective. Each function gets the arguments of its namesake in
torch.distributed by name, in `given`. All ranks are counted within the group.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch

from .axis import Axis
from .collectives import Buffer, Collectives, select_nothing


def _dump(value: object, given: dict[str, Any]) -> bytes:
    if not given.get("weights_only"):
        return pickle.dumps(value)
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


def _load(data: Buffer, given: dict[str, Any]) -> Any:
    if given.get("weights_only"):
        return torch.load(io.BytesIO(data), weights_only=True)
    return pickle.loads(data)


def _load_all(values: list[Buffer], outputs: list[object], given: dict[str, Any]) -> None:
    """Frees the bytes of each object before it loads the next."""
    for k in range(len(values)):
        outputs[k] = _load(values.pop(0), given)


def _root(name: str, given: dict[str, Any]) -> int:
    """The rank in the argument `src` or `dst`, under either of its names."""
    return given.get(name) or given.get(f"group_{name}") or 0


def all_gather_object(collectives: Collectives | Axis, rank: int, given: dict[str, Any]) -> None:
    values = collectives.all_gather("all_gather_object", _dump(given["obj"], given))
    _load_all(values, given["object_list"], given)


def gather_object(collectives: Collectives | Axis, rank: int, given: dict[str, Any]) -> None:
    if rank == _root("dst", given):
        values = collectives.all_gather("gather_object", _dump(given["obj"], given))
        _load_all(values, given["object_gather_list"], given)
    else:
        collectives.all_gather("gather_object", _dump(given["obj"], given), select_nothing)


def broadcast_object_list(
    collectives: Collectives | Axis, rank: int, given: dict[str, Any]
) -> None:
    objects, source = given["object_list"], _root("src", given)
    own: list[bytes] = []

    def read() -> bytes:
        own.append(_dump(list(objects), given))
        return own[0]

    data = collectives.broadcast("broadcast_object_list", read, source)
    for k, value in enumerate(() if own == [data] else _load(data, given)):
        objects[k] = value


def scatter_object_list(collectives: Collectives | Axis, rank: int, given: dict[str, Any]) -> None:
    objects, source = given.get("scatter_object_input_list"), _root("src", given)
    data = collectives.broadcast("scatter_object_list", lambda: _dump(objects, given), source)
    given["scatter_object_output_list"][0] = _load(data, given)[rank]


FUNCTIONS = all_gather_object, gather_object, broadcast_object_list, scatter_object_list
