"""Puts the global model into a checkpoint, without touching the replica's own weights.

With Mesh(local_steps="auto") the C library keeps one *global model* that all replicas share, as a
flat array of float32. Each replica's weights are that model plus a few local steps. A periodic
checkpoint should hold the global model. So while the checkpoint's snapshot is taken, GlobalCopy
replaces each synced tensor by a host copy of its *stretch*, the matching range of that array.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, Callable
from collections.abc import Hashable, Iterable

from .._base.types import Array
from .._model.weights import Stretch
from .._values.values import address_of, is_array, local_part

if TYPE_CHECKING:
    import torch

# The global model is float32. For other types it is converted in chunks of this many elements, so
# that the temporary buffer stays at 4 MB.
_PIECE_ELEMENTS = 1 << 20


class GlobalCopy:
    """A callable that maps each tensor of a snapshot to its substitute. It serves one checkpoint.

    read(first, count, address) copies `count` floats of the global model to a host address. It must
    be called on the Mesh's thread.

    Tensors are recognized by their memory. So an entry that a state_dict hook has computed from the
    weights keeps this replica's values.
    """

    def __init__(
        self, stretches: Iterable[Stretch], read: Callable[[int, int, int], object]
    ) -> None:
        self._read = read
        # A stretch serves its parameter, and the optimizer's float32 master copy if there is one.
        self._stretches = {
            _memory(held): (held, stretch)
            for stretch in stretches
            for held in (stretch.value, stretch.master)
            if held is not None
        }
        self._copies: dict[Hashable, torch.Tensor] = {}  # keeps tied weights tied

    def __call__(self, value: Any) -> Any:
        """The global model's values for this tensor or array, or None if it is not synced."""
        part = local_part(value)
        key = _memory(part)
        if key is None or key not in self._stretches:
            return None
        held, stretch = self._stretches[key]
        if is_array(value):
            return self._copy_array(value, stretch)
        if part is not value:  # a DTensor, of which this rank saves its shard
            shard = value.detach().to("cpu", copy=True)
            local_part(shard).copy_(self._copy_tensor(held.detach(), stretch))
            return shard
        if key not in self._copies:
            self._copies[key] = self._copy_tensor(held.detach(), stretch)
        if (value.shape, value.stride()) == (held.shape, held.stride()):
            return self._copies[key]
        # The entry is another view of the same memory, such as a transposed one.
        return self._copies[key].as_strided(value.shape, value.stride())

    def _copy_array(self, own: Any, stretch: Stretch) -> Any:
        import numpy

        copy = numpy.empty(own.shape, own.dtype)
        self._read(stretch.first, copy.size, address_of(copy))
        if stretch.is_masked:  # the library stores 0 where the weights hold -inf
            copy[own == -math.inf] = -math.inf
        return copy

    def _copy_tensor(self, own: torch.Tensor, stretch: Stretch) -> torch.Tensor:
        """Reads the stretch into a new host tensor with the dtype and the layout of `own`."""
        import torch

        from .._model.layout import permuted, views_of

        copy, count = torch.empty_like(own, device="cpu"), own.numel()
        # The global model has the elements in the memory order of the parameter.
        ordered = permuted(copy, stretch.value)
        if copy.dtype == torch.float32 and ordered.is_contiguous():
            self._read(stretch.first, count, address_of(copy))
        else:
            buffer = copy.new_empty(min(count, _PIECE_ELEMENTS), dtype=torch.float32)
            for begin in range(0, count, len(buffer)):
                chunk = buffer[: count - begin]
                self._read(stretch.first + begin, len(chunk), address_of(chunk))
                views = views_of(ordered, begin, begin + len(chunk))
                for view, values in zip(views, chunk.split([view.numel() for view in views])):
                    view.copy_(values.view(view.shape))
        if copy.dtype == torch.float64:  # only the float32 part is synced, so keep the rest
            copy += (own - own.float()).nan_to_num_(0, 0, 0).cpu()
        if stretch.is_masked:
            copy.masked_fill_((own == -math.inf).cpu(), -math.inf)
        return copy


def _memory(value: Array) -> Hashable:
    """A key that is equal for views of the same elements. None for unsupported layouts."""
    if is_array(value):
        return (address_of(value), value.dtype, value.size) if value.flags.c_contiguous else None
    import torch

    from .._model.entries import memory_of
    from .._model.layout import is_dense

    if type(value.detach()) is not torch.Tensor or memory_of(value) is None:
        return None
    # Dense views of the same memory have the same elements. Others must also have one layout.
    layout = is_dense(value) or (value.shape, value.stride())
    return memory_of(value), value.dtype, layout
