"""Keeps float32 copies of the tensors that the C library cannot average in place.

The library syncs a model's weights with other replicas, and needs dense, aligned float32 memory on
one device. A tensor in half precision, in float64, with gaps or on another device gets a copy.
Before a sync, `load` fills the copies from the model. Afterwards `store` writes them back.

Both work on ranges of the model's tensors, laid end to end in their memory order. So a sync of a
part of the model touches only that part. Neither has a loop over the tensors of a range, and small
tensors cross the bus to a GPU together (rows.py).

`permuted` orders a tensor's dimensions as they lie in another's memory, and `flat` is a
one-dimensional view in memory order.
"""

from __future__ import annotations

import contextlib
from typing import NamedTuple
from collections.abc import Iterable, Iterator, Sequence

import torch

from .layout import is_aligned, is_dense, permuted
from .pieces import Range, batches, flat
from .rows import SMALL_ELEMENTS, Row, Views, copy_all, pack, split

_HALVES = torch.bfloat16, torch.float16
_CACHED_ELEMENTS = 1 << 16  # a CPU core keeps the temporaries of this many in its cache


class Placed(NamedTuple):
    """One tensor of the model."""

    first: int  # the position of its first element among those of all tensors
    tensor: torch.Tensor
    # The optimizer's float32 copy, if it has one. The optimizer overwrites the tensor from it in
    # each step, so the master is what gets synced.
    master: torch.Tensor | None


class _Kind(NamedTuple):
    """What tensors have in common that one operator can copy."""

    dtype: torch.dtype
    device: torch.device
    is_small: bool
    has_gaps: bool

    @staticmethod
    def of(view: torch.Tensor) -> _Kind:
        is_small = view.numel() < SMALL_ELEMENTS
        return _Kind(view.dtype, view.device, is_small, has_gaps=not view.is_contiguous())

    @property
    def is_packed(self) -> bool:
        """Whether such tensors are copied through one flat tensor on their device."""
        return self.is_small or self.has_gaps


def check_types(name: str, tensor: torch.Tensor, master: torch.Tensor | None) -> None:
    """Raises unless this parameter, and its master weights if any, can be synced."""
    if master is None and tensor.dtype not in (torch.float32, torch.float64, *_HALVES):
        if tensor.is_complex():
            cure = "store it with torch.view_as_real, and call torch.view_as_complex in forward"
        elif tensor.requires_grad:
            cure = "use float32, bfloat16 or float16"
        else:
            cure = "make it a buffer, or name it in `local`"
        raise TypeError(f"{name} is of type {tensor.dtype}, which cannot be averaged: {cure}")
    if master is not None and (master.shape != tensor.shape or master.dtype != torch.float32):
        raise ValueError(
            f"master_weights gave {master.dtype} of shape {tuple(master.shape)} for a parameter "
            f"of shape {tuple(tensor.shape)}; it must give float32 of the parameter's shape"
        )


class Copies(dict[int, torch.Tensor]):
    """Maps a tensor's index in `model` to its float32 copy on `device`, where the library works.

    A tensor that the library can use directly has no entry. All writes go through `.data`, so they
    do not change a tensor's autograd version; ModuleWeights handles that. Half-precision values
    move between devices in half precision.
    """

    def __init__(self, device: torch.device, model: Sequence[Placed]) -> None:
        sources: dict[_Kind, dict[int, torch.Tensor]] = {}
        mastered: dict[_Kind, dict[int, torch.Tensor]] = {}
        for k, (_, tensor, master) in enumerate(model):
            source = (tensor if master is None else master).data
            if master is not None:
                self[k], view = source, permuted(tensor.data, tensor)
                mastered.setdefault(_Kind.of(view), {})[k] = view
            is_alike = source.device == device and source.stride() == tensor.stride()
            is_usable = source.dtype == torch.float32 and is_dense(source) and is_aligned(source)
            if not (is_alike and is_usable):
                view = permuted(source, tensor)
                sources.setdefault(_Kind.of(view), {})[k] = view

        def link(kind: _Kind, views: dict[int, torch.Tensor], blocks: Views | None) -> _Link:
            firsts, copies = [model[k].first for k in views], [flat(self[k]) for k in views]
            return _Link(kind, Row(views.values(), firsts), Row(copies), Row(blocks or copies))

        self._loaded = []
        for kind, views in sources.items():
            blocks = self._allocate(kind, device, {k: model[k].tensor for k in views})
            self._loaded.append(link(kind, views, blocks))
        # Tensors that have master weights are only stored, because the masters are synced.
        self._stored = self._loaded + [link(*each, None) for each in mastered.items()]

    def load(self, ranges: Sequence[Range]) -> None:
        """Copies these ranges from the model."""
        for link in self._loaded:
            for batch in link.batches(ranges):
                link.load(batch)

    def store(self, ranges: Sequence[Range]) -> None:
        """Writes these ranges back to the model. They must have been loaded."""
        for link in self._stored:
            for batch in link.batches(ranges):
                link.store(batch)

    def _allocate(
        self, kind: _Kind, device: torch.device, tensors: dict[int, torch.Tensor]
    ) -> Views:
        """Makes the copies, and returns their blocks of memory. Small ones share one block."""
        crosses_bus = kind.device != device and kind.dtype not in _HALVES
        sizes = [each.numel() for each in tensors.values()]
        counts = [sum(sizes)] if kind.is_small else sizes
        blocks = [_empty(count, torch.float32, device, crosses_bus).zero_() for count in counts]
        memories = blocks[0].split_with_sizes(sizes) if kind.is_small else blocks
        for (k, tensor), memory in zip(tensors.items(), memories):
            # The copy has the tensor's memory order, without its gaps.
            strides = (tensor if is_dense(tensor) else memory.view(tensor.shape)).stride()
            self[k] = memory.as_strided(tensor.shape, strides)
        return blocks


class _Link(NamedTuple):
    """Tensors of one kind, and their copies. A *batch* has ranges of these rows."""

    kind: _Kind
    tensors: Row
    copies: Row  # with one view for each tensor
    blocks: Row  # the same memory, in as few views as possible

    def batches(self, ranges: Iterable[Range]) -> Iterator[list[Range]]:
        """The parts of the model's `ranges` in these tensors, in batches of bounded size."""
        return batches(self.tensors.select(ranges), self.kind.is_packed)

    def load(self, batch: list[Range]) -> None:
        tensors, blocks = self.tensors.views(batch), self.blocks.views(batch)
        device = blocks[0].device
        if self.kind.is_packed:
            new = pack(tensors).to(device)
        elif self.kind.dtype in _HALVES:
            new = _joined(tensors, self.kind.dtype, device, crosses_bus=self.kind.device != device)
        else:
            return copy_all(blocks, tensors)
        if self.kind.dtype in _HALVES:
            _load_rounded(new, blocks)
        else:
            copy_all(blocks, split(new, blocks))

    def store(self, batch: list[Range]) -> None:
        kind, tensors, copies = self.kind, self.tensors.views(batch), self.copies.views(batch)
        device, is_half = copies[0].device, kind.dtype in _HALVES
        crosses_bus = kind.device != device
        sources: Views = copies
        if kind.has_gaps or (crosses_bus and (is_half or kind.is_packed)):
            # The values are rounded before they cross the bus.
            dtype = kind.dtype if is_half else torch.float32
            whole = _joined(self.blocks.views(batch), dtype, device, crosses_bus)
            sources = split(whole.to(kind.device) if kind.is_packed else whole, tensors)
        if kind.dtype == torch.float64:
            _store_change(tensors, sources)
        else:
            copy_all(tensors, sources)


def _load_rounded(new: torch.Tensor, copies: Views) -> None:
    """Loads half-precision values, but keeps what the last store rounded off.

    This is error feedback. Without it, differences between replicas that are smaller than one
    rounding step would never shrink.
    """
    device = new.device
    # On a CPU, large tensors are processed in chunks that stay in the cache.
    if device.type == "cpu" and len(new) >= len(copies) * _CACHED_ELEMENTS // 4:
        size = _CACHED_ELEMENTS * torch.get_num_threads()
        for copy, values in zip(copies, split(new, copies)):
            for parts in zip(copy.split(size), values.split(size)):
                _carry_rounding_error(*parts)
    else:  # on a GPU, and for small tensors, fewer operator calls matter more
        kept = _joined(copies, torch.float32, device)
        _carry_rounding_error(kept, new)
        copy_all(copies, split(kept, copies))


def _carry_rounding_error(kept: torch.Tensor, rounded: torch.Tensor) -> None:
    """Sets `kept` to the new value plus its own old rounding error, in place."""
    limits, new = torch.finfo(rounded.dtype), rounded.float()
    kept.sub_(kept.to(rounded.dtype)).nan_to_num_(0, 0, 0)  # only the rounding error remains
    # If the script has set a much smaller value, the old remainder is no longer a rounding error.
    fits = new.abs().add_(limits.tiny).mul_(limits.eps).ge_(kept.abs())
    torch.addcmul(new, kept, fits, out=kept)


def _store_change(tensors: Views, copies: Views) -> None:
    """Adds only the float32 change to a float64 tensor, so that it keeps its extra precision."""
    for tensor, copy in zip(tensors, copies):
        before, mixed = tensor.float(), copy.to(tensor.device).double()
        # The values of other replicas may have replaced NaN.
        tensor.copy_(torch.where(before.isfinite(), tensor + (mixed - before), mixed))


def _joined(
    views: Views, dtype: torch.dtype, device: torch.device, crosses_bus: bool = False
) -> torch.Tensor:
    """Concatenates the views into a new flat tensor."""
    whole = _empty(sum(map(torch.numel, views)), dtype, device, crosses_bus)
    copy_all(split(whole, views), views)
    return whole


def _empty(count: int, dtype: torch.dtype, device: torch.device, crosses_bus: bool) -> torch.Tensor:
    """A flat tensor. Host memory is pinned if its content goes to or comes from a GPU."""
    if crosses_bus and device.type == "cpu":
        with contextlib.suppress(RuntimeError):  # the system may lock no more memory
            return torch.empty(count, dtype=dtype, device=device, pin_memory=True)
    return torch.empty(count, dtype=dtype, device=device)
