"""The values of values.py as JSON, for other replicas and for stores that hold only named tensors.

Everything but a number, a text or None is a list that begins with the name of its type. Blobs and
checkpoints hold this form, so a name never changes its meaning. No text may run code.
"""

from __future__ import annotations

import itertools
from typing import Any, Callable, Mapping

from .._native import library as _library
from .values import Simplifier, is_array, is_tensor, make, torch_dtype, unfit

_INLINE_NUMBERS_MAX = _library.BLOB_BYTES_MAX // 8
_SEQUENCES = {"list": list, "tuple": tuple, "set": set, "bytes": bytes}


class NeedsTransfer(ValueError):
    """A tensor or an array does not fit into a text."""


def to_outline(value: Any, finish: Callable[[str, Any], Any], name: str = "") -> Any:
    """The text of a plain value. `finish` gets the dotted name and the text of each value in it, in
    the order of Simplifier's `types`, and returns the final text. It gets arrays as they are."""
    prefix = f"{name}." if name else ""
    if isinstance(value, dict):
        pairs = [
            [to_outline(key, finish), to_outline(item, finish, f"{prefix}{key}")]
            for key, item in value.items()
        ]
        value = ["dict", pairs]
    elif isinstance(value, (list, tuple)):
        items = [to_outline(item, finish, f"{prefix}{k}") for k, item in enumerate(value)]
        value = [type(value).__name__, items]
    return finish(name, value)


def encode(value: Any, path: str, attach: Callable[[Any], Any] | None = None) -> Any:
    """`attach` takes a tensor or an array, and returns what stands for it in the text. Without it
    a large one raises NeedsTransfer. Raises a TypeError that names what cannot be sent."""
    simplifier, numbers = Simplifier(uses_torch=None), itertools.count()

    def of_array(array: Any) -> Any:
        if hasattr(array, "placements"):  # a DTensor
            cuts = [getattr(placement, "dim", None) for placement in array.placements]
            return ["shard", of_array(array._local_tensor), cuts, list(array.shape), array.stride()]
        if is_tensor(array) and array.is_sparse:
            return ["sparse", *map(of_array, (array._indices(), array._values())), [*array.shape]]
        if is_tensor(array) and not is_plain_tensor(array):
            raise unfit(f"a part of {path}", "tensor without ordinary memory")
        return _inline(array) if attach is None else ["attached", attach(array)]

    def finish(_name: str, node: Any) -> Any:
        node = of_array(node) if is_tensor(node) or is_array(node) else node
        kind = simplifier.types.get(next(numbers))
        return node if kind is None else _with_type(node, *kind)

    return to_outline(simplifier.simplify(value, path), finish)


def decode(node: Any, fetch: Mapping[str, Any] | None = None, device_mesh: Any = None) -> Any:
    """Undoes `encode` and `to_outline`. Tensors are on the CPU; shards are on `device_mesh`.
    `fetch` has a function for each type of which the text holds only a reference."""
    if not isinstance(node, list):
        return node

    def inner(item: Any) -> Any:
        return decode(item, fetch, device_mesh)

    kind, content, *details = node
    if kind in ("dict", "counter"):
        pairs = {inner(key): inner(item) for key, item in content}
        details = ["Counter"] if kind == "counter" else details
        return make(pairs, *details) if details else pairs
    if kind in _SEQUENCES:
        items = _SEQUENCES[kind](map(inner, content))
        return make(items, *details) if details else items
    if kind == "made":
        return make(inner(content), *details)
    if fetch and kind in fetch:
        return fetch[kind](content)
    if kind == "array":
        import numpy

        return numpy.array(content, details[0])[... if details[1:] else ()]
    if kind not in ("tensor", "sparse", "shard"):
        raise ValueError(f"another replica has sent a {kind!r}: give all trainers the same release")
    import torch

    if kind == "tensor":
        return torch.tensor(content, dtype=torch_dtype(details[0]), device="cpu")
    if kind == "sparse":
        # A wrong index would write anywhere. Before this argument came, PyTorch always checked.
        is_optional = hasattr(torch.sparse, "check_sparse_tensor_invariants")
        check: dict[str, Any] = {"check_invariants": True} if is_optional else {}
        return torch.sparse_coo_tensor(inner(content), inner(details[0]), details[1], **check)
    from torch.distributed.tensor import DTensor, Replicate, Shard

    cuts, shape, stride = details
    places = [Replicate() if cut is None else Shard(cut) for cut in cuts]
    whole: dict[str, Any] = {"shape": torch.Size(shape), "stride": tuple(stride)}
    return DTensor.from_local(inner(content), device_mesh, places, **whole)


def is_plain_tensor(tensor: Any) -> bool:
    """Whether its values lie in memory that can be copied."""
    is_strided = str(tensor.layout) == "torch.strided" and not tensor.is_quantized
    return bool(is_strided and not tensor.is_meta and (tensor.data_ptr() or not tensor.numel()))


def _with_type(node: Any, kind: str, *details: Any) -> list[Any]:
    """The short forms are older than "made"."""
    if kind in ("Counter", "set", "tuple"):
        return [kind.lower(), node[1]]
    if kind in ("OrderedDict", "torch.Size"):
        return [*node, kind]
    if kind == "bytes":
        return ["bytes", list(node.encode("latin-1"))]
    if kind == "numpy.generic" and len(details) == 1:
        return ["array", node, *details]
    return ["made", node, kind, *details]


def _inline(array: Any) -> list[Any]:
    if is_tensor(array):
        if 0 < array.numel() <= _INLINE_NUMBERS_MAX and not array.is_complex():
            return ["tensor", array.tolist(), str(array.dtype)]
    elif 0 < array.size <= _INLINE_NUMBERS_MAX and array.dtype.kind in "biufU":
        return ["array", array.tolist(), str(array.dtype), *([] if array.ndim else ["no scalar"])]
    raise NeedsTransfer
