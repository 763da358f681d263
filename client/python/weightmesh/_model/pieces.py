"""Batches and joins ranges of a model's elements.

A sync with other machines may copy or convert all weights of a model. Working in batches keeps
temporary buffers small for huge tensors, and needs few operator calls for many small ones.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Iterable, Iterator

Range = tuple[int, int]  # the first element, and the one behind the last

# A GPU needs about as long for an operator on this many elements as Python needs to launch it.
# Smaller batches would leave it idle, and larger ones would need more temporary memory.
BATCH_ELEMENTS_MAX = 1 << 22
# Small tensors travel in *packs* (rows.py). This bounds the temporary memory of one on a GPU.
PACK_ELEMENTS_MAX = 1 << 18


def flat(value: Any) -> Any:
    """A 1-D view of the elements in memory order. The tensor or array must be dense."""
    return value.as_strided([value.numel()], [1]) if hasattr(value, "clone") else value.reshape(-1)


def batches(ranges: Iterable[Range], is_packed: bool) -> Iterator[list[Range]]:
    """Splits large ranges and groups small ones, into batches of bounded size."""
    batch: list[Range] = []
    elements_max = min(BATCH_ELEMENTS_MAX, PACK_ELEMENTS_MAX) if is_packed else BATCH_ELEMENTS_MAX
    room = elements_max
    for begin, end in ranges:
        while begin < end:
            count = min(end - begin, room)
            batch.append((begin, begin + count))
            begin, room = begin + count, room - count
            if not room:
                yield batch
                batch, room = [], elements_max
    if batch:
        yield batch


def cover(ranges: list[Range], begin: int, end: int) -> list[Range]:
    """Extends the disjoint `ranges` to cover [begin, end), and returns the ranges it added."""
    added = []
    # Add the gap before each existing range. The empty last one closes the final gap.
    for first, stop in [*sorted(ranges), (end, end)]:
        if begin < min(first, end):
            added.append((begin, min(first, end)))
        begin = max(begin, stop)
    ranges += added
    return added
