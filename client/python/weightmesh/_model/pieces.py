"""Splits a model's tensors into *pieces*, which are ranges of elements, and batches them.

A sync with other machines may copy or convert all weights of a model. Working in batches keeps
temporary buffers small for huge tensors, and needs few operator calls for many small ones. The
functions take both NumPy arrays and PyTorch tensors.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Iterable, Iterator

Piece = tuple[int, int, int]  # a tensor's index, and a range of its elements in memory order

# A GPU needs about as long for an operator on this many elements as Python needs to launch it.
# Smaller batches would leave it idle, and larger ones would need more temporary memory.
BATCH_ELEMENTS_MAX = 1 << 22


def flat(value: Any) -> Any:
    """A 1-D view of the elements in memory order. The tensor or array must be dense."""
    return value.as_strided([value.numel()], [1]) if hasattr(value, "clone") else value.reshape(-1)


def batches(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    """Splits large pieces and groups small ones, into batches of at most BATCH_ELEMENTS_MAX."""
    batch: list[Piece] = []
    room = BATCH_ELEMENTS_MAX
    for k, begin, end in pieces:
        while begin < end:
            count = min(end - begin, room)
            batch.append((k, begin, begin + count))
            begin, room = begin + count, room - count
            if not room:
                yield batch
                batch, room = [], BATCH_ELEMENTS_MAX
    if batch:
        yield batch


def cover(ranges: list[tuple[int, int]], begin: int, end: int) -> list[tuple[int, int]]:
    """Extends the disjoint `ranges` to cover [begin, end), and returns the ranges it added."""
    added = []
    # Add the gap before each existing range. The empty last one closes the final gap.
    for first, stop in [*sorted(ranges), (end, end)]:
        if begin < min(first, end):
            added.append((begin, min(first, end)))
        begin = max(begin, stop)
    ranges += added
    return added
