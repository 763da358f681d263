"""The library's transfer of state, as transfer.h declares it."""

from __future__ import annotations

import ctypes
from typing import Any, Callable, Iterator, Sequence

from . import library as _library

_NUMBER, _CONTEXT = ctypes.c_uint64, ctypes.py_object
_COPY = ctypes.CFUNCTYPE(ctypes.c_int, _NUMBER, _NUMBER, ctypes.c_void_p, ctypes.c_size_t, _CONTEXT)
_WANTS = ctypes.CFUNCTYPE(ctypes.c_int, _NUMBER, _NUMBER, _CONTEXT)
_END = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, _CONTEXT)

Pieces = Iterator[memoryview]  # the memory of a part; each is valid until the next is asked for


class TransferError(RuntimeError):
    """A replica did not come in time, or was lost."""


class InvalidTransfer(TransferError):
    """An argument is wrong, or this replica's values have changed during the transfer."""


class UnfitReplicas(RuntimeError):
    """Another try does not help, as with a trainer of an earlier release."""


class Parts:
    """One replica's side of a transfer. `source(part)` has its own bytes. `sink(part, size)` has
    the room for the winner's, or is None if the replica does without them."""

    def __init__(
        self,
        sizes: Sequence[int],
        source: Callable[[int], Pieces],
        sink: Callable[[int, int], Pieces | None],
    ) -> None:
        self.sizes = (_NUMBER * len(sizes))(*sizes)
        self.error: Exception | None = None  # a TransferError, or what `source` or `sink` raised
        self.on_end: Callable[[Exception | None], None] = lambda _error: None
        self._source, self._sink = source, sink
        self._sinks: dict[int, Pieces] = {}
        self._open: dict[bool, tuple[Pieces, memoryview]] = {}  # by direction, with a piece's rest

    def copy(self, reads: bool, part: int, offset: int, address: int, size: int) -> bool:
        """Returns whether it has failed: an exception cannot pass through the library."""
        window = memoryview((ctypes.c_ubyte * size).from_address(address)).cast("B")
        try:
            if offset == 0:
                self._open[reads] = self._source(part) if reads else self._sinks[part], window[:0]
            pieces, rest = self._open[reads]
            while window:
                rest = rest or next(pieces)
                size = min(len(window), len(rest))
                (window if reads else rest)[:size] = (rest if reads else window)[:size]
                window, rest = window[size:], rest[size:]
            self._open[reads] = pieces, rest
        except Exception as error:
            self.error = error
        return self.error is not None

    def wants(self, part: int, size: int) -> bool:
        if (pieces := self._sink(part, size)) is not None:
            self._sinks[part] = pieces
        return pieces is not None

    def end(self, status: int, message: bytes) -> None:
        if status != _library.OK and self.error is None:
            kinds = {_library.INVALID: InvalidTransfer, _library.REFUSED: UnfitReplicas}
            self.error = kinds.get(status, TransferError)(message.decode(errors="replace"))
        _under_way.discard(self)
        self.on_end(self.error)


_under_way: set[Parts] = set()  # the library has their addresses
_CALLBACKS: dict[str, Any] = {
    "read": _COPY(lambda *given: given[-1].copy(True, *given[:-1])),
    "wants": _WANTS(lambda part, size, parts: parts.wants(part, size)),
    "write": _COPY(lambda *given: given[-1].copy(False, *given[:-1])),
    "end": _END(lambda status, message, parts: parts.end(status, message)),
}


class Transfer(_library.Sized):
    """weightmesh_transfer. The caller sets who meets, and `describe` sets the rest."""

    _fields_ = _library.fields(
        ("meeting replicas guest parts window_bytes rank patience_ms", _NUMBER),
        ("sizes", ctypes.POINTER(_NUMBER)),
        ("read", _COPY),
        ("wants", _WANTS),
        ("write", _COPY),
        ("context", _CONTEXT),
        ("end", _END),
        ("is_brief", _NUMBER),
    )

    def asks_for_brief(self) -> bool:
        """Of the library's own struct, which may end before that field."""
        return bool(self.struct_size > Transfer.is_brief.offset and self.is_brief)

    def describe(self, parts: Parts) -> None:
        _under_way.add(parts)
        self.parts, self.sizes, self.context = len(parts.sizes), parts.sizes, parts
        for name, callback in _CALLBACKS.items():
            setattr(self, name, callback)

    def run(self, options: _library.Options, parts: Parts) -> None:
        """Raises `parts.error`."""
        self.describe(parts)
        status = _library.library().weightmesh_transfer_state(options, self, None, 0)
        if status != _library.OK:
            raise parts.error or MemoryError("the library has no memory for a transfer")
