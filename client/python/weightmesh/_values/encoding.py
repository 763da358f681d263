"""Encodes nested state as JSON, without pickle, so that decoding can never run code.

It is used for state that goes to other machines, and for checkpoint formats that store only named
tensors. Numbers, strings and None stand for themselves. Every other value becomes a *node*: a list
`[type, content, *details]`, such as `["tuple", [1, 2]]`. Large tensors are stored elsewhere, and
only a reference to them appears in the JSON. That skeleton is called an *outline*.

Checkpoints use this encoding, so a type's name must never change its meaning.
"""

from __future__ import annotations

import itertools
from typing import TYPE_CHECKING, Any, Callable
from collections.abc import Mapping

from .._base.types import Array
from .._native import declarations as c
from .values import Simplifier, is_array, is_tensor, make, torch_dtype, unfit

if TYPE_CHECKING:
    import torch
    from torch.distributed.device_mesh import DeviceMesh

# The largest tensor that is written into the JSON itself. Such JSON must fit into the *blob*, the
# small record that the daemon keeps for machines that join. A number takes roughly 8 characters or
# more, so a larger tensor could never fit.
_INLINE_NUMBERS_MAX = c.BLOB_BYTES_MAX // 8
_SEQUENCES = {"list": list, "tuple": tuple, "set": set, "bytes": bytes}


class NeedsTransfer(ValueError):
    """A tensor or an array cannot be written into the JSON, and needs a bulk transfer."""


def to_outline(value: object, finish: Callable[[str, Any], object], name: str = "") -> object:
    """Encodes a value that a Simplifier (values.py) has made plain.

    finish(dotted name, node) is called for each nested value, in the order in which Simplifier
    numbers them, and returns the final node. It gets tensors and arrays unchanged.
    """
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


def encode(value: object, path: str, attach: Callable[[Array], object] | None = None) -> object:
    """Encodes any supported value. Otherwise raises a TypeError that names it by `path`.

    attach(array) takes over each tensor or array, and returns its reference for the JSON. Without
    `attach`, small ones are written inline, and a large one raises NeedsTransfer.
    """
    # The Simplifier reduces the value to dicts, lists, tuples, numbers, strings and arrays. It
    # numbers the nested values, and its `types` has the original type of each changed one.
    simplifier, numbers = Simplifier(uses_torch=None), itertools.count()

    def of_array(array: Any) -> list[object]:
        """A DTensor or a sparse tensor becomes a node with the nodes of its dense parts."""
        if hasattr(array, "placements"):  # a DTensor
            # For each dimension of the device mesh: the sharded dimension, or None if replicated.
            shard_dims = [getattr(placement, "dim", None) for placement in array.placements]
            local = of_array(array._local_tensor)
            return ["shard", local, shard_dims, list(array.shape), array.stride()]
        if is_tensor(array) and array.is_sparse:
            return ["sparse", of_array(array._indices()), of_array(array._values()), [*array.shape]]
        if is_tensor(array) and not is_plain_tensor(array):
            raise unfit(f"a part of {path}", "tensor without ordinary memory")
        return _inline(array) if attach is None else ["attached", attach(array)]

    def finish(_name: str, node: object) -> object:
        """Encodes an array, and records the value's original type if the Simplifier changed it."""
        if is_tensor(node) or is_array(node):
            node = of_array(node)
        original_type = simplifier.types.get(next(numbers))
        return node if original_type is None else _with_type(node, *original_type)

    return to_outline(simplifier.simplify(value, path), finish)


def decode(
    node: object,
    fetch: Mapping[str, Callable[[Any], object]] | None = None,
    device_mesh: DeviceMesh | None = None,
) -> Any:
    """The inverse of `encode` and `to_outline`.

    `fetch` maps each type that is stored by reference to a function that resolves the reference.
    Tensors are created on the CPU, and DTensors on `device_mesh`.
    """
    if not isinstance(node, list):
        return node

    def inner(item: object) -> Any:
        return decode(item, fetch, device_mesh)

    kind, content, *details = node
    # For containers, `details` names the original type, which `make` rebuilds from the plain one.
    if kind in ("dict", "counter"):
        pairs = {inner(key): inner(item) for key, item in content}
        if kind == "counter":
            details = ["Counter"]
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

        dtype, *no_scalar = details
        array = numpy.array(content, dtype)
        # Indexing with () turns an array without dimensions into a scalar, and `...` does not.
        return array[...] if no_scalar else array[()]
    if kind not in ("tensor", "sparse", "shard"):
        raise ValueError(f"another replica has sent a {kind!r}: give all trainers the same release")
    import torch

    if kind == "tensor":
        return torch.tensor(content, dtype=torch_dtype(details[0]), device="cpu")
    if kind == "sparse":
        # A bad index could write to any memory, so have them checked.
        return torch.sparse_coo_tensor(
            inner(content), inner(details[0]), details[1], check_invariants=True
        )
    from torch.distributed.tensor import DTensor, Replicate, Shard

    shard_dims, shape, stride = details
    places = [Replicate() if dim is None else Shard(dim) for dim in shard_dims]
    whole: dict[str, Any] = {"shape": torch.Size(shape), "stride": tuple(stride)}
    return DTensor.from_local(inner(content), device_mesh, places, **whole)


def is_plain_tensor(tensor: torch.Tensor) -> bool:
    """Whether the tensor is dense, not quantized, and backed by real memory."""
    is_strided = str(tensor.layout) == "torch.strided" and not tensor.is_quantized
    if not is_strided or tensor.is_meta:
        return False
    return bool(tensor.data_ptr() or not tensor.numel())  # a wrapper subclass has no address


def _with_type(node: Any, kind: str, *details: object) -> list[object]:
    """Tags a node with its original type. "made" is the general form; the others predate it."""
    # These short forms stay, because stored checkpoints use them.
    if kind in ("Counter", "set", "tuple"):
        content = node[1]
        return [kind.lower(), content]
    if kind in ("OrderedDict", "torch.Size"):
        return [*node, kind]
    if kind == "bytes":
        return ["bytes", list(node.encode("latin-1"))]
    if kind == "numpy.generic" and len(details) == 1:
        return ["array", node, *details]
    return ["made", node, kind, *details]


def _inline(array: Array) -> list[object]:
    """Writes a small tensor or array as a JSON list, or raises NeedsTransfer."""
    if is_tensor(array):
        if 0 < array.numel() <= _INLINE_NUMBERS_MAX and not array.is_complex():
            return ["tensor", array.tolist(), str(array.dtype)]
    elif 0 < array.size <= _INLINE_NUMBERS_MAX and array.dtype.kind in "biufU":
        # Without this marker, an array without dimensions would be decoded as a NumPy scalar.
        marker = [] if array.ndim else ["no scalar"]
        return ["array", array.tolist(), str(array.dtype), *marker]
    raise NeedsTransfer
