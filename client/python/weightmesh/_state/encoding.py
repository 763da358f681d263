"""A state_dict as JSON and back. The text comes from other machines, and must not be able to run code."""
from __future__ import annotations

import collections

from .._native import library as _library

_SEQUENCES = {"list": list, "tuple": tuple, "set": set, "bytes": bytes}


def encode(value, attach=None):
    """Everything but a number, a text or None becomes a list that begins with the name of its type.

    Functions in dictionaries are dropped: each replica has them itself. `attach` takes a tensor or an
    array, and returns what stands for it in the text. Without it a large one raises ValueError.
    Raises TypeError if the value cannot be sent.
    """
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, dict):
        kind = "counter" if isinstance(value, collections.Counter) else "dict"
        return [kind, [[encode(k), encode(v, attach)] for k, v in value.items() if not callable(v)]]
    for name, kind in _SEQUENCES.items():
        if isinstance(value, kind):
            return [name, [encode(item, attach) for item in value]]
    if hasattr(value, "placements"):  # a DTensor
        cuts = [getattr(place, "dim", None) for place in value.placements]
        return ["shard", encode(value._local_tensor, attach), cuts, list(value.shape), value.stride()]
    if hasattr(value, "tolist") and hasattr(value, "dtype"):
        if attach is not None:
            return ["attached", attach(value)]
        is_tensor = hasattr(value, "numel")
        if not 0 < (value.numel() if is_tensor else value.size) <= _library.BLOB_BYTES_MAX // 8:
            raise ValueError(f"a tensor of shape {tuple(value.shape)} does not fit a text")
        return ["tensor" if is_tensor else "array", value.tolist(), str(value.dtype)]
    raise TypeError(f"it holds a {type(value).__name__}, not only numbers, texts and containers")


def decode(value, detach=None, device_mesh=None):
    """Undoes `encode`. Tensors are on the CPU; shards are on `device_mesh`."""
    if not isinstance(value, list):
        return value
    kind, items = value[:2]
    if kind == "attached":
        return detach(items)
    if kind == "tensor":
        import torch

        return torch.tensor(items, dtype=vars(torch)[value[2].rpartition(".")[2]])
    if kind == "array":
        import numpy

        return numpy.array(items, value[2])[()]
    if kind == "shard":
        from torch import Size
        from torch.distributed.tensor import DTensor, Replicate, Shard

        cuts, shape, stride = value[2:]
        places = [Replicate() if cut is None else Shard(cut) for cut in cuts]
        local = decode(items, detach)
        return DTensor.from_local(local, device_mesh, places, shape=Size(shape), stride=tuple(stride))
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](decode(item, detach, device_mesh) for item in items)
    pairs = {decode(k): decode(v, detach, device_mesh) for k, v in items}
    return collections.Counter(pairs) if kind == "counter" else pairs
