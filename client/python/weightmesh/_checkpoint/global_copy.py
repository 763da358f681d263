"""GlobalCopy: gives a checkpoint the global model's values, and leaves the weights alone."""

from __future__ import annotations

import math
from typing import Any, Callable, Iterable

from .._model.weights import Stretch
from .._state.values import address_of, is_array, local_part

_PIECE_ELEMENTS = 1 << 20  # of float32 on their way into another type


class GlobalCopy:
    """A `substitute` of a Capture. It lives on the Mesh's thread, for one checkpoint.

    It knows tensors by their memory, so an entry that a hook has computed from the weights keeps
    this replica's values. read(first, count, address) copies from the flattened global model.
    """

    def __init__(self, stretches: Iterable[Stretch], read: Callable[[int, int, int], Any]) -> None:
        self._read = read
        self._stretches = {
            _memory(held): (held, stretch)
            for stretch in stretches
            for held in (stretch.value, stretch.master)
            if held is not None
        }
        self._copies: dict[Any, Any] = {}  # keeps tied weights tied

    def __call__(self, value: Any) -> Any:
        part = local_part(value)
        key = _memory(part)
        if key is None or key not in self._stretches:
            return None
        held, stretch = self._stretches[key]
        if is_array(value):
            return self._copy_array(value, stretch)
        if part is not value:
            shard = value.detach().to("cpu", copy=True)
            local_part(shard).copy_(self._copy_tensor(held.detach(), stretch))
            return shard
        if key not in self._copies:
            self._copies[key] = self._copy_tensor(held.detach(), stretch)
        if (value.shape, value.stride()) == (held.shape, held.stride()):
            return self._copies[key]
        return self._copies[key].as_strided(value.shape, value.stride())

    def _copy_array(self, own: Any, stretch: Stretch) -> Any:
        import numpy

        copy = numpy.empty(own.shape, own.dtype)
        self._read(stretch.first, copy.size, address_of(copy))
        if stretch.is_masked:
            copy[own == -math.inf] = -math.inf
        return copy

    def _copy_tensor(self, own: Any, stretch: Stretch) -> Any:
        import torch

        from .._model.layout import permuted, views_of

        copy, count = torch.empty_like(own, device="cpu"), own.numel()
        ordered = permuted(copy, stretch.value)
        if copy.dtype == torch.float32 and ordered.is_contiguous():
            self._read(stretch.first, count, address_of(copy))
        else:
            room = copy.new_empty(min(count, _PIECE_ELEMENTS), dtype=torch.float32)
            for begin in range(0, count, len(room)):
                piece = room[: count - begin]
                self._read(stretch.first + begin, len(piece), address_of(piece))
                views = views_of(ordered, begin, begin + len(piece))
                for view, values in zip(views, piece.split([view.numel() for view in views])):
                    view.copy_(values.view(view.shape))
        if copy.dtype == torch.float64:  # the digits beyond float32 are each replica's own
            copy += (own - own.float()).nan_to_num_(0, 0, 0).cpu()
        if stretch.is_masked:
            copy.masked_fill_((own == -math.inf).cpu(), -math.inf)
        return copy


def _memory(value: Any) -> Any:
    """Equal for values with the same elements. None if a plain copy cannot stand for the value."""
    if is_array(value):
        return (address_of(value), value.dtype, value.size) if value.flags.c_contiguous else None
    import torch

    from .._model.entries import memory_of
    from .._model.layout import is_dense

    if type(value.detach()) is not torch.Tensor or memory_of(value) is None:
        return None
    return memory_of(value), value.dtype, is_dense(value) or (value.shape, value.stride())
