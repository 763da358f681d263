"""Keeps float32 copies of the tensors that the C library cannot average in place.

The library syncs a model's weights with other replicas, and needs dense, aligned float32 memory on
one device. A tensor in half precision, in float64, with gaps or on another device gets a copy.
Before a sync, `load` fills the copies from the model. Afterwards `store` writes them back.

Both work on *pieces*, each a tuple (tensor index, begin, end) of elements in memory order. So a
sync of a part of the model touches only that part.

The owner calls `add` for each tensor, and then `load` and `store` around each sync. `permuted`
orders a tensor's dimensions as they lie in another's memory, `flat` is a one-dimensional view in
memory order, and `views_of` returns the views that cover a range of such elements.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator, Sequence

import torch

from .layout import is_aligned, is_dense, permuted, views_of
from .pieces import Piece, batches, flat

_HALVES = torch.bfloat16, torch.float16
_CACHED_ELEMENTS = 1 << 16  # a CPU core keeps the temporaries of this many in its cache

_Links = dict[int, torch.Tensor]  # by tensor index: a view in its copy's memory order
_Views = Sequence[torch.Tensor]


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
    """Maps a tensor's index to its float32 copy on `device`, where the library works.

    All writes go through `.data`, so they do not change a tensor's autograd version; ModuleWeights
    handles that. Half-precision values move between devices in half precision.
    """

    def __init__(self, device: torch.device) -> None:
        self._device = device
        self._sources: _Links = {}  # the tensors that are both loaded and stored
        # Tensors that have master weights. They are only stored, because the masters are synced.
        self._mastered: _Links = {}

    def add(self, k: int, tensor: torch.Tensor, master: torch.Tensor | None) -> None:
        """Registers tensor `k`, and allocates a copy unless the library can use it directly.

        `master` is the optimizer's float32 copy, if it has one. The optimizer overwrites the tensor
        from it in each step, so the master is what gets synced.
        """
        source = (tensor if master is None else master).data
        if master is not None:
            self[k], self._mastered[k] = source, permuted(tensor.data, tensor)
        is_alike = source.device == self._device and source.stride() == tensor.stride()
        # The library can work on such a tensor in place.
        if is_alike and source.dtype == torch.float32 and is_dense(source) and is_aligned(source):
            return
        self._sources[k] = permuted(source, tensor)
        crosses_bus = source.device != self._device and source.dtype not in _HALVES
        memory = _empty(tensor.numel(), torch.float32, self._device, crosses_bus).zero_()
        # The copy has the tensor's memory order, without its gaps.
        strides = (tensor if is_dense(tensor) else memory.view(tensor.shape)).stride()
        self[k] = memory.as_strided(tensor.shape, strides)

    def load(self, pieces: Iterable[Piece]) -> None:
        """Copies these pieces from the model."""
        for tensors, copies in self._batches(self._sources, pieces):
            if tensors[0].dtype in _HALVES:
                _load_rounded(tensors, copies)
            else:
                _copy_all(copies, tensors)

    def store(self, pieces: Sequence[Piece]) -> None:
        """Writes these pieces back to the model. They must have been loaded."""
        for tensors, copies in self._batches(self._sources, pieces):
            if tensors[0].dtype == torch.float64:
                _store_change(tensors, copies)
            else:
                _store(tensors, copies)
        for tensors, copies in self._batches(self._mastered, pieces):
            _store(tensors, copies)

    def _batches(self, links: _Links, pieces: Iterable[Piece]) -> Iterator[tuple[_Views, _Views]]:
        """Yields matching views of tensors and of their copies, batched by dtype and device."""
        if not links:
            return
        kinds: dict[tuple[torch.dtype, torch.device], list[Piece]] = {}
        for piece in pieces:
            index, _, _ = piece
            if (tensor := links.get(index)) is not None:
                kinds.setdefault((tensor.dtype, tensor.device), []).append(piece)
        # `batches` limits the elements in one batch, which bounds the temporary memory.
        for batch in (batch for alike in kinds.values() for batch in batches(alike)):
            tensors, copies = [], []
            for k, begin, end in batch:
                views = views_of(links[k], begin, end)
                tensors += views
                copies += _split(flat(self[k])[begin:end], views)
            yield tensors, copies


def _load_rounded(tensors: _Views, copies: _Views) -> None:
    """Loads half-precision tensors, but keeps what the last store rounded off.

    This is error feedback. Without it, differences between replicas that are smaller than one
    rounding step would never shrink.
    """
    half, device = tensors[0].dtype, copies[0].device
    new = _joined(tensors, half, device, crosses_bus=tensors[0].device != device)
    # On a CPU, large tensors are processed in chunks that stay in the cache.
    if device.type == "cpu" and len(new) >= len(copies) * _CACHED_ELEMENTS // 4:
        size = _CACHED_ELEMENTS * torch.get_num_threads()
        for copy, values in zip(copies, _split(new, copies)):
            for parts in zip(copy.view(-1).split(size), values.view(-1).split(size)):
                _carry_rounding_error(*parts)
    else:  # on a GPU, and for small tensors, fewer operator calls matter more
        kept = _joined(copies, torch.float32, device)
        _carry_rounding_error(kept, new)
        _copy_all(copies, _split(kept, copies))


def _carry_rounding_error(kept: torch.Tensor, rounded: torch.Tensor) -> None:
    """Sets `kept` to the new value plus its own old rounding error, in place."""
    limits, new = torch.finfo(rounded.dtype), rounded.float()
    kept.sub_(kept.to(rounded.dtype)).nan_to_num_(0, 0, 0)  # only the rounding error remains
    # If the script has set a much smaller value, the old remainder is no longer a rounding error.
    fits = new.abs().add_(limits.tiny).mul_(limits.eps).ge_(kept.abs())
    torch.addcmul(new, kept, fits, out=kept)


def _store(tensors: _Views, copies: _Views) -> None:
    """Writes the copies into the tensors. It rounds them first if they must cross the bus."""
    dtype, device = tensors[0].dtype, copies[0].device
    if dtype in _HALVES and tensors[0].device != device:
        copies = _split(_joined(copies, dtype, device, crosses_bus=True), copies)
    _copy_all(tensors, copies)


def _store_change(tensors: _Views, copies: _Views) -> None:
    """Adds only the float32 change to a float64 tensor, so that it keeps its extra precision."""
    for tensor, copy in zip(tensors, copies):
        before, mixed = tensor.float(), copy.to(tensor.device).double()
        # The values of other replicas may have replaced NaN.
        tensor.copy_(torch.where(before.isfinite(), tensor + (mixed - before), mixed))


def _joined(
    views: _Views, dtype: torch.dtype, device: torch.device, crosses_bus: bool = False
) -> torch.Tensor:
    """Concatenates the views into a new flat tensor."""
    whole = _empty(sum(map(torch.numel, views)), dtype, device, crosses_bus)
    _copy_all(_split(whole, views), views)
    return whole


def _split(whole: torch.Tensor, views: _Views) -> list[torch.Tensor]:
    """The inverse of `_joined`: views of `whole` with the shapes of `views`."""
    parts = whole.split([view.numel() for view in views]) if len(views) > 1 else [whole]
    return [part if view.dim() == 1 else part.view(view.shape) for part, view in zip(parts, views)]


def _copy_all(targets: _Views, sources: _Views) -> None:
    if targets[0].device == sources[0].device:
        torch._foreach_copy_(list(targets), list(sources))
    else:
        for target, source in zip(targets, sources):
            target.copy_(source)


def _empty(count: int, dtype: torch.dtype, device: torch.device, crosses_bus: bool) -> torch.Tensor:
    """A flat tensor. Host memory is pinned if its content goes to or comes from a GPU."""
    if crosses_bus and device.type == "cpu":
        with contextlib.suppress(RuntimeError):  # the system may lock no more memory
            return torch.empty(count, dtype=dtype, device=device, pin_memory=True)
    return torch.empty(count, dtype=dtype, device=device)
