"""Cheaply detects that a script has changed the weights, by sampling each tensor.

The caller takes a sample at two moments, and compares them. Unlike autograd's version counters,
this also sees writes through `.data` or NumPy. The samples of tensors are tensors, and those of
arrays are arrays. Either library may be missing.

A step may take several samples of thousands of tensors. So one operator copies all elements of one
type on a GPU. The library joins those in host memory, which is far faster.
"""

from __future__ import annotations

import functools
import itertools
import sys
from typing import Any, NamedTuple
from collections.abc import Container, Hashable, Sequence

from .._native.memory import Pieces

# Taken from the middle of each tensor. An update or a load changes nearly all elements, so a few
# are enough.
_ELEMENTS = 32


class _Bytes(NamedTuple):
    """The sampled elements of one type, from tensors in host memory."""

    memory: bytearray
    dtype: Any


class Sample:
    """A few elements of each tensor at one moment. Taking it does not wait for a GPU."""

    def __init__(self, parts: list[Any]) -> None:
        self._parts = parts

    def arrays(self) -> list[Any]:
        """The elements, still on their devices."""
        torch = sys.modules.get("torch")
        return [
            torch.frombuffer(x.memory, dtype=x.dtype) if torch and type(x) is _Bytes else x
            for x in self._parts
        ]

    def equals(self, other: Sample) -> bool:
        """Compares the values, so NaN equals nothing."""
        own, others = self.arrays(), other.arrays()
        return len(own) == len(others) and all(map(_are_equal, own, others))

    def is_copy_of(self, other: Sample) -> bool:
        """Faster than `equals`, but unreliable for NaN and for the sign of a zero."""
        own, others = self._parts, other._parts
        return len(own) == len(others) and all(map(_are_equal, own, others))


class _Kind(NamedTuple):
    """The sampled elements of the tensors that are copied together."""

    views: list[Any]
    pieces: Pieces | None  # the same, if they are in host memory

    def take(self) -> Any:
        first = self.views[0]
        if self.pieces is not None:
            return _Bytes(self.pieces.read(), first.dtype)
        # Without `out`, autocast refuses to concatenate tensors of the other half-precision type.
        return sys.modules["torch"].cat(self.views, out=first.new_empty(0))


class Sampler:
    """Takes samples of NumPy arrays or PyTorch tensors, always at the same positions."""

    def __init__(self) -> None:
        self.addresses: list[int] = []  # of the tensors of the last sample
        self._kinds: list[_Kind] = []
        self._sizes: dict[int, int] = {}  # by a tensor's index, in the order of a sample

    def take(self, values: Sequence[Any], addresses: list[int] | None = None) -> Sample:
        """A caller that has just read the tensors' `addresses` may pass them."""
        if not hasattr(values[0], "detach"):
            return Sample([middle(each).copy() for each in values])
        # The script may have assigned to `.data`, or have moved a storage, which frees its memory.
        addresses = addresses or list(map(sys.modules["torch"].Tensor.data_ptr, values))
        if addresses != self.addresses:
            self._find_views(values)
            self.addresses = addresses
        return Sample([kind.take() for kind in self._kinds])

    @functools.cached_property
    def owners(self) -> Any:
        """A tensor on the host. For each element of the last sample, it has its tensor's index."""
        torch = sys.modules["torch"]
        indices, sizes = torch.tensor(list(self._sizes.items()), device="cpu").unbind(1)
        return indices.repeat_interleave(sizes)

    def put(self, sample: Sample, owners: Container[int]) -> None:
        """Writes the last sample back into those tensors whose index is in `owners`."""
        views = [kind.views for kind in self._kinds]
        parts = (x.split([y.numel() for y in own]) for x, own in zip(sample.arrays(), views))
        for k, view, part in zip(self._sizes, itertools.chain(*views), itertools.chain(*parts)):
            if k in owners:
                view.data.copy_(part)

    def _find_views(self, values: Sequence[Any]) -> None:
        by_kind: dict[Hashable, dict[int, Any]] = {}
        for k, value in enumerate(values):
            by_kind.setdefault((value.dtype, value.device), {})[k] = middle(value)
        self._sizes = {k: x.numel() for views in by_kind.values() for k, x in views.items()}
        groups = (list(views.values()) for views in by_kind.values())
        self._kinds = [_Kind(views, _host_pieces(views)) for views in groups]
        vars(self).pop("owners", None)


def _are_equal(first: Any, second: Any) -> bool:
    """Compares two parts of samples."""
    if type(first) is not type(second):
        return False
    if type(first) is _Bytes:
        return bool(first == second)
    if not hasattr(first, "detach"):
        return bool(first.tolist() == second.tolist())
    return first.device == second.device and bool(first.equal(second))


def _host_pieces(views: list[Any]) -> Pieces | None:
    """The host memory of these views, which they keep alive. None if any has none."""
    tensor = sys.modules["torch"].Tensor
    filled = [each for each in views if each.numel()]
    if not filled or not all(type(x) is tensor and x.is_cpu and x.data_ptr() for x in filled):
        return None
    # A view with gaps is read element by element.
    dense = (y for x in filled for y in ([x] if x.is_contiguous() else x.unbind()))
    return Pieces((x.data_ptr(), x.nbytes) for x in dense)


def middle(value: Any) -> Any:
    """A 1-D view of up to _ELEMENTS elements, found without copying."""
    if hasattr(value, "detach"):
        value = value.detach()
        # Drop the outermost dimension until the rest is contiguous, as reshape would copy it.
        while value.dim() > 1 and not value.is_contiguous():
            value = value.select(value.stride().index(max(value.stride())), 0)
    value = value if value.ndim == 1 else value.reshape(-1)
    first = max(value.shape[0] - _ELEMENTS, 0) // 2
    return value[first : first + _ELEMENTS]
