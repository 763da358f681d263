"""Row: finds the views for a range of elements in many tensors, without a loop over the tensors.

A model may have thousands of small tensors, and a sync may touch all of them in one step. A loop in
Python, a kernel or a copy from a GPU for each of them would take longer than the step itself. So
the views are made once, and small tensors are *packed* into one flat tensor when they travel.
"""

from __future__ import annotations

import bisect
import itertools
from typing import Callable
from collections.abc import Iterable, Sequence

import torch

from .layout import views_of
from .pieces import PACK_ELEMENTS_MAX, Range

# A tensor with fewer elements is small. For a larger one, a further copy costs more than a call.
SMALL_ELEMENTS = 1 << 14

Views = Sequence[torch.Tensor]


class Row:
    """Tensors laid end to end, each in row-major order. It is valid while they keep their memory.

    They may be some of a model's tensors. `firsts` then says where each begins among all of those.
    """

    def __init__(self, tensors: Iterable[torch.Tensor], firsts: Sequence[int] = ()) -> None:
        self._tensors = [each.view(-1) if each.is_contiguous() else each for each in tensors]
        self._bounds = [0, *itertools.accumulate(map(torch.Tensor.numel, self._tensors))]
        self._firsts = firsts

    def select(self, spans: Iterable[Range]) -> list[Range]:
        """Converts ranges of the whole model into ranges of this row, which may be empty."""
        return [(self._count_before(begin), self._count_before(end)) for begin, end in spans]

    def views(self, ranges: Iterable[Range]) -> list[torch.Tensor]:
        """Views that cover these ranges. They have one dimension, unless their tensor has gaps."""
        views = []
        for begin, end in ranges:
            first = bisect.bisect_right(self._bounds, begin) - 1
            last = bisect.bisect_left(self._bounds, end) - 1
            views += self._part(first, begin, end) if begin < end else []
            if begin < end and last > first:
                views += self._tensors[first + 1 : last] + self._part(last, begin, end)
        return views

    def _count_before(self, position: int) -> int:
        k = bisect.bisect_right(self._firsts, position) - 1
        if k < 0:
            return 0
        return min(self._bounds[k] + position - self._firsts[k], self._bounds[k + 1])

    def _part(self, k: int, begin: int, end: int) -> list[torch.Tensor]:
        low, high = self._bounds[k : k + 2]
        if begin <= low and high <= end:
            return [self._tensors[k]]
        return views_of(self._tensors[k], max(begin, low) - low, min(end, high) - low)


def pack(views: Views) -> torch.Tensor:
    """Concatenates views of one type and device into a new flat tensor."""
    if set(map(torch.Tensor.dim, views)) != {1}:
        views = [each if each.dim() == 1 else each.reshape(-1) for each in views]
    # Without `out`, autocast refuses to concatenate tensors of the other half-precision type.
    return torch.cat(list(views), out=views[0].new_empty(0))


def split(whole: torch.Tensor, views: Views) -> Views:
    """The inverse of `pack`: views of `whole` with the shapes of `views`."""
    parts: Views = whole.split_with_sizes(list(map(torch.Tensor.numel, views)))
    if set(map(torch.Tensor.dim, views)) == {1}:
        return parts
    return [part.view(view.shape) for part, view in zip(parts, views)]


def copy_all(targets: Views, sources: Views) -> None:
    """Each of the two is on one device."""
    if targets[0].device == sources[0].device:
        torch._foreach_copy_(list(targets), list(sources))
    else:
        for target, source in zip(targets, sources):
            target.copy_(source)


def sort_into_packs(tensors: Views) -> list[list[int]]:
    """The indices of the tensors that travel together. A large tensor travels alone.

    The tensors of a pack have one type and one device. The small ones of a type keep their order.
    """
    packs: list[list[int]] = []
    open_packs: dict[torch.dtype, tuple[list[int], torch.device]] = {}
    room: dict[torch.dtype, int] = {}
    for k, tensor in enumerate(tensors):
        if (size := tensor.numel()) >= SMALL_ELEMENTS:
            packs.append([k])
            continue
        dtype, device = tensor.dtype, tensor.device
        if room.get(dtype, -1) < size or open_packs[dtype][1] != device:
            packs.append([])
            open_packs[dtype], room[dtype] = (packs[-1], device), PACK_ELEMENTS_MAX
        open_packs[dtype][0].append(k)
        room[dtype] -= size
    return packs


def send_packed(tensors: Views, send: Callable[[Views], None], receives: bool) -> None:
    """Calls send(tensors) with the tensors that travel alone, and then with each pack.

    If this rank `receives`, that call overwrites them. All ranks must have the same tensors.
    """
    packs = [[tensors[k] for k in each] for each in sort_into_packs(tensors)]
    send([each[0] for each in packs if len(each) == 1])
    for small in (each for each in packs if len(each) > 1):
        whole = pack(small)
        send([whole])
        if receives:
            copy_all(small, split(whole, small))


class Snapshot:
    """Copies of the tensors' present values, on `device` or else each on its own."""

    @torch.no_grad()
    def __init__(self, tensors: Views, device: str | None = None) -> None:
        self._shapes = list(map(torch.Tensor.size, tensors))
        self._packs = []
        for indices in sort_into_packs(tensors):
            is_alone = len(indices) == 1
            whole = tensors[indices[0]] if is_alone else pack([tensors[k] for k in indices])
            self._packs.append((indices, whole.to(device or whole.device, copy=is_alone)))

    def tensors(self) -> list[torch.Tensor]:
        copies = {}
        for indices, whole in self._packs:
            shapes = [self._shapes[k] for k in indices]
            parts = whole.split([x.numel() for x in shapes]) if len(indices) > 1 else [whole]
            copies.update({k: x.view(shape) for k, x, shape in zip(indices, parts, shapes)})
        return [copies[k] for k in range(len(copies))]
