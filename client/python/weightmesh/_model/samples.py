"""Cheaply detects that a script has changed the weights, by sampling each tensor.

The caller takes a sample at two moments, and compares them. Unlike autograd's version counters,
this also sees writes through `.data` or NumPy. The samples of tensors are tensors, and those of
arrays are arrays. Either library may be missing.
"""

from __future__ import annotations

import itertools
from typing import Any
from collections.abc import Container, Hashable, Sequence

from .._base.types import Array

# Taken from the middle of each tensor. An update or a load changes nearly all elements, so a few
# are enough.
_ELEMENTS = 32


class Samples:
    """Views into NumPy arrays or PyTorch tensors. They are valid while those keep their memory."""

    def __init__(self, values: Sequence[Array]) -> None:
        # Group the views by dtype and device, so that one operator can copy each group.
        kinds: dict[Hashable, dict[int, Any]] = {}
        for k, value in enumerate(values):
            kind = value.dtype, getattr(value, "device", None)
            kinds.setdefault(kind, {})[k] = _middle(value)
        self._views = [list(views.values()) for views in kinds.values()]
        self._sizes = {k: len(view) for views in kinds.values() for k, view in views.items()}

    def owners(self) -> list[int]:
        """For each element that `take` returns, the index of its tensor in `values`."""
        return [k for k, size in self._sizes.items() for _ in range(size)]

    def take(self) -> list[Any]:
        """Copies the sampled elements. The copies stay on their devices, so no GPU is synced."""
        are_arrays = not hasattr(self._views[0][0], "detach")
        if are_arrays:
            return [view.copy() for views in self._views for view in views]
        import torch

        # Without `out`, autocast refuses to concatenate tensors of the other half-precision type.
        return [torch.cat(views, out=views[0].new_empty(0)) for views in self._views]

    def put(self, taken: Sequence[Any], owners: Container[int]) -> None:
        """Writes a result of `take` back into those tensors whose index is in `owners`."""
        parts = (
            x for views, each in zip(self._views, taken) for x in each.split(list(map(len, views)))
        )
        for k, view, part in zip(self._sizes, itertools.chain(*self._views), parts):
            if k in owners:
                view.data.copy_(part)


def are_equal(first: Sequence[Array], second: Sequence[Array]) -> bool:
    """Compares two results of `take`."""
    return [each.tolist() for each in first] == [each.tolist() for each in second]


def _middle(value: Any) -> Any:
    """A 1-D view of up to _ELEMENTS elements, found without copying."""
    if hasattr(value, "detach"):
        value = value.detach()
        # Drop the outermost dimension until the rest is contiguous, as reshape would copy it.
        while value.dim() > 1 and not value.is_contiguous():
            value = value.select(value.stride().index(max(value.stride())), 0)
    value = value if value.ndim == 1 else value.reshape(-1)
    first = max(len(value) - _ELEMENTS, 0) // 2
    return value[first : first + _ELEMENTS]
