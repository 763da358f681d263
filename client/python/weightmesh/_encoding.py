"""A state_dict as JSON and back. The text comes from other machines, and must not be able to run code."""
from __future__ import annotations

import collections

from . import _library

_SEQUENCES = {"list": list, "tuple": tuple, "set": set, "bytes": bytes}


def encode(value):
    """Everything but a number, a text or None becomes a list that begins with the name of its type.

    Functions in dictionaries are dropped: each replica has them itself. Raises TypeError or ValueError
    if the value cannot be sent.
    """
    if value is None or isinstance(value, (bool, int, float, str)):
        return value
    if isinstance(value, dict):
        kind = "counter" if isinstance(value, collections.Counter) else "dict"
        return [kind, [[encode(k), encode(v)] for k, v in value.items() if not callable(v)]]
    for name, kind in _SEQUENCES.items():
        if isinstance(value, kind):
            return [name, [encode(item) for item in value]]
    if hasattr(value, "tolist") and hasattr(value, "dtype"):
        is_tensor = hasattr(value, "numel")
        if (value.numel() if is_tensor else value.size) > _library.BLOB_BYTES_MAX:
            raise ValueError(f"it holds a tensor of shape {tuple(value.shape)}, which is too large")
        return ["tensor" if is_tensor else "array", value.tolist(), str(value.dtype)]
    raise TypeError(f"it holds a {type(value).__name__}, not only numbers, texts and containers")


def decode(value):
    """Undoes `encode`. Tensors are on the CPU."""
    if not isinstance(value, list):
        return value
    kind, items = value[:2]
    if kind == "tensor":
        import torch

        return torch.tensor(items, dtype=vars(torch)[value[2].rpartition(".")[2]])
    if kind == "array":
        import numpy

        return numpy.array(items, value[2])[()]
    if kind in _SEQUENCES:
        return _SEQUENCES[kind](map(decode, items))
    pairs = {decode(k): decode(v) for k, v in items}
    return collections.Counter(pairs) if kind == "counter" else pairs
