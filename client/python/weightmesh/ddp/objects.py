"""The collectives of objects. PyTorch sends their sizes first, and a machine might die in between.

Each function takes the arguments of its namesake in torch.distributed, by name.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch

from .collectives import Collectives


def _dump(value: Any, given: dict[str, Any]) -> bytes:
    if not given.get("weights_only"):
        return pickle.dumps(value)
    torch.save(value, file := io.BytesIO())
    return file.getvalue()


def _load(data: bytes, given: dict[str, Any]) -> Any:
    if given.get("weights_only"):
        return torch.load(io.BytesIO(data), weights_only=True)
    return pickle.loads(data)


def _root(name: str, given: dict[str, Any]) -> int:
    return given.get(name) or given.get(f"group_{name}") or 0


def all_gather_object(collectives: Collectives, rank: int, given: dict[str, Any]) -> None:
    for k, data in enumerate(collectives.gather("all_gather_object", _dump(given["obj"], given))):
        given["object_list"][k] = _load(data, given)


def gather_object(collectives: Collectives, rank: int, given: dict[str, Any]) -> None:
    values = collectives.gather("gather_object", _dump(given["obj"], given))
    for k, data in enumerate(values if rank == _root("dst", given) else ()):
        given["object_gather_list"][k] = _load(data, given)


def broadcast_object_list(collectives: Collectives, rank: int, given: dict[str, Any]) -> None:
    objects, source = given["object_list"], _root("src", given)
    own: list[bytes] = []

    def read() -> bytes:
        own.append(_dump(list(objects), given))
        return own[0]

    data = collectives.broadcast("broadcast_object_list", read, source)
    for k, value in enumerate(() if own == [data] else _load(data, given)):
        objects[k] = value


def scatter_object_list(collectives: Collectives, rank: int, given: dict[str, Any]) -> None:
    objects, source = given.get("scatter_object_input_list"), _root("src", given)
    data = collectives.broadcast("scatter_object_list", lambda: _dump(objects, given), source)
    given["scatter_object_output_list"][0] = _load(data, given)[rank]


FUNCTIONS = all_gather_object, gather_object, broadcast_object_list, scatter_object_list
