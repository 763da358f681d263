"""Works on NumPy arrays or PyTorch tensors in pieces, so that temporary values stay small."""

from __future__ import annotations

from typing import Any, Iterable, Iterator, Tuple

Piece = Tuple[int, int, int]  # a tensor's number, and a begin and an end in its order of memory

# A GPU needs about as long for an operator on this many elements as Python needs to launch it.
BATCH_ELEMENTS_MAX = 1 << 22


def flat(value: Any) -> Any:
    """A view of the elements in the order of memory. They must lie there without gaps."""
    return value.as_strided([value.numel()], [1]) if hasattr(value, "clone") else value.reshape(-1)


def batches(pieces: Iterable[Piece]) -> Iterator[list[Piece]]:
    """Cuts large pieces and gathers small ones, into lists of at most BATCH_ELEMENTS_MAX."""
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
    """Adds to the disjoint `ranges` what they lack from `begin` to `end`, and returns that."""
    added = []
    for first, stop in [*sorted(ranges), (end, end)]:
        if begin < min(first, end):
            added.append((begin, min(first, end)))
        begin = max(begin, stop)
    ranges += added
    return added
