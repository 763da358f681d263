"""Binds include/weightmesh/transfer.h, which copies bulk state between machines.

It is for what is never averaged, such as an optimizer's state for a machine that joins. The state
of each *replica*, a copy of the model, consists of numbered *parts*, each a sequence of bytes. One
replica is the *winner*, and the others receive those of its parts that differ from their own. The C
library streams the bytes through callbacks, so no second copy of the state is needed.
_values/packing.py turns tensors into parts.

The caller makes a Parts and a Transfer, and calls `run`. For a join the library owns the struct,
and the caller only calls `describe`. The library then reads our parts, asks `wants` for each part
that differs, writes the wanted ones, and finally calls `end`.
"""

from __future__ import annotations

import ctypes
from typing import Any, Callable
from collections.abc import Iterator, Sequence

from . import declarations as c
from . import library as _library

# The buffers that make up one part, in order. Each is valid until the next one is requested.
Pieces = Iterator[memoryview]


class TransferError(RuntimeError):
    """A replica did not take part in time, or was lost. Another attempt may succeed."""


class InvalidTransfer(TransferError):
    """An argument is wrong, or this replica's values have changed during the transfer."""


class UnfitReplicas(RuntimeError):
    """The replicas are incompatible. Retrying does not help."""


class _Cursor:
    """How far one direction of a transfer has come within its present part."""

    def __init__(self, pieces: Pieces) -> None:
        self.pieces = pieces  # the buffers that are still to come
        self.rest = memoryview(b"")  # what is left of the present buffer


class Parts:
    """One replica's side of a transfer. `sizes` has the bytes of each of its parts.

    source(part) yields the buffers with its own bytes. sink(part, size) yields the buffers that
    receive the winner's bytes, or returns None to skip that part.
    """

    def __init__(
        self,
        sizes: Sequence[int],
        source: Callable[[int], Pieces],
        sink: Callable[[int, int], Pieces | None],
    ) -> None:
        self.sizes = (ctypes.c_uint64 * len(sizes))(*sizes)
        self.error: Exception | None = None  # a TransferError, or what `source` or `sink` raised
        self.on_end: Callable[[Exception | None], None] = lambda _error: None
        self._source, self._sink = source, sink
        self._sinks: dict[int, Pieces] = {}  # for each part that we receive
        self._cursors: dict[str, _Cursor] = {}  # for "read" and for "write"

    def copy(self, reads: bool, part: int, offset: int, address: int, size: int) -> bool:
        """The library's read and write callback. It copies `size` bytes to or from `address`.

        The library goes through each part in order, from `offset` 0 on. Returns whether the copy
        has failed, because an exception cannot unwind through C.
        """
        window = memoryview((ctypes.c_ubyte * size).from_address(address)).cast("B")
        direction = "read" if reads else "write"
        try:
            if offset == 0:
                self._cursors[direction] = _Cursor(
                    self._source(part) if reads else self._sinks[part]
                )
            cursor = self._cursors[direction]
            while window:
                rest = cursor.rest or next(cursor.pieces)
                count = min(len(window), len(rest))
                if reads:
                    window[:count] = rest[:count]
                else:
                    rest[:count] = window[:count]
                window, cursor.rest = window[count:], rest[count:]
        except Exception as error:
            self.error = error
        return self.error is not None

    def wants(self, part: int, size: int) -> bool:
        """The library's callback for a part that differs. Returns whether to receive it."""
        if (pieces := self._sink(part, size)) is not None:
            self._sinks[part] = pieces
        return pieces is not None

    def end(self, status: int, message: bytes) -> None:
        """The library's last callback."""
        if status != c.OK and self.error is None:
            kinds = {c.INVALID: InvalidTransfer, c.REFUSED: UnfitReplicas}
            self.error = kinds.get(status, TransferError)(message.decode(errors="replace"))
        _under_way.discard(self)
        self.on_end(self.error)


_under_way: set[Parts] = set()  # keeps them alive while the library has their addresses
# By field of Transfer. All transfers share these C functions, and differ by their context.
_CALLBACKS: dict[str, Any] = {
    "read": c.READ(lambda *given: _library.object_at(given[-1]).copy(True, *given[:-1])),
    "wants": c.WANTS(lambda part, size, parts: _library.object_at(parts).wants(part, size)),
    "write": c.WRITE(lambda *given: _library.object_at(given[-1]).copy(False, *given[:-1])),
    "end": c.END(lambda status, message, parts: _library.object_at(parts).end(status, message)),
}


class Transfer(c.Transfer):
    """weightmesh_transfer. The caller sets three fields, and `describe` sets the rest.

    `meeting` is an id that all participants share, and `replicas` is their number. The replica with
    the highest `rank`, a priority, wins.
    """

    def asks_for_brief(self) -> bool:
        """Whether the joiner wants compressed state."""
        return bool(self.is_brief)

    def describe(self, parts: Parts) -> None:
        """Points this struct at `parts`, which then stays alive until its `end` is called."""
        _under_way.add(parts)
        self.parts, self.sizes, self.context = len(parts.sizes), parts.sizes, id(parts)
        for name, callback in _CALLBACKS.items():
            setattr(self, name, callback)

    def run(self, options: c.Options, parts: Parts) -> None:
        """Takes part in the transfer, and blocks until it ends. Raises `parts.error` on failure."""
        self.describe(parts)
        status = _library.library().weightmesh_transfer_state(options, self, None, 0)
        if status != c.OK:
            raise parts.error or MemoryError("the library has no memory for a transfer")
