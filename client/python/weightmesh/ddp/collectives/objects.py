"""The collectives of Python objects, for process groups that span machines.

Under `weightmesh run --ddp` these replace their namesakes in torch.distributed. PyTorch's versions
first exchange the sizes and then the data, and a machine might die in between. Ours need only one
collective of bytes, which `collectives` provides.

Each function gets the arguments of the original call by name, in `given`, and writes its result
into the list among them. `rank` and all other ranks are counted within the group.
"""

from __future__ import annotations

import io
import pickle
from typing import Any

import torch

from ..._native.bulk import Buffer
from .axis import Axis
from .collectives import Collectives, select_nothing


def _dump(value: object, given: dict[str, Any]) -> bytes:
    if not given.get("weights_only"):
        return pickle.dumps(value)
    file = io.BytesIO()
    torch.save(value, file)
    return file.getvalue()


def _load(data: Buffer, given: dict[str, Any]) -> Any:
    if given.get("weights_only"):
        return torch.load(io.BytesIO(data), weights_only=True)
    return pickle.loads(data)


def _load_all(values: list[Buffer], outputs: list[object], given: dict[str, Any]) -> None:
    """Unpickles `values` into `outputs`. It empties `values` as it goes, to save memory."""
    for k in range(len(values)):
        outputs[k] = _load(values.pop(0), given)


def _root(name: str, given: dict[str, Any]) -> int:
    """The source or destination rank. For `name` "src", PyTorch takes `src` or `group_src`."""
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
    sent: list[bytes] = []  # stays empty unless this rank is the one that sends

    def read() -> bytes:
        sent.append(_dump(list(objects), given))
        return sent[0]

    data = collectives.broadcast("broadcast_object_list", read, source)
    if sent == [data]:  # the sender keeps its own objects
        return
    for k, value in enumerate(_load(data, given)):
        objects[k] = value


def scatter_object_list(collectives: Collectives | Axis, rank: int, given: dict[str, Any]) -> None:
    objects, source = given.get("scatter_object_input_list"), _root("src", given)
    data = collectives.broadcast("scatter_object_list", lambda: _dump(objects, given), source)
    given["scatter_object_output_list"][0] = _load(data, given)[rank]


FUNCTIONS = all_gather_object, gather_object, broadcast_object_list, scatter_object_list
