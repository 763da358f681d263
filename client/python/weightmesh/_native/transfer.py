"""Binds include/weightmesh/transfer.h, which copies bulk state between replicas.

The state consists of numbered *parts*, each a sequence of bytes. One replica is the *winner*, and
the others receive those of its parts that differ from their own. The library streams the bytes
through callbacks, so no second copy of the state is needed. _state/packing.py turns tensors into
parts.
"""

from __future__ import annotations

import ctypes
from typing import Any, Callable, Iterator, Sequence

from . import library as _library

_NUMBER, _CONTEXT = ctypes.c_uint64, ctypes.py_object
_COPY = ctypes.CFUNCTYPE(ctypes.c_int, _NUMBER, _NUMBER, ctypes.c_void_p, ctypes.c_size_t, _CONTEXT)
_WANTS = ctypes.CFUNCTYPE(ctypes.c_int, _NUMBER, _NUMBER, _CONTEXT)
_END = ctypes.CFUNCTYPE(None, ctypes.c_int, ctypes.c_char_p, _CONTEXT)

# The buffers that make up one part, in order. Each is valid until the next one is requested.
Pieces = Iterator[memoryview]


class TransferError(RuntimeError):
    """A replica did not take part in time, or was lost. Another attempt may succeed."""


class InvalidTransfer(TransferError):
    """An argument is wrong, or this replica's values have changed during the transfer."""


class UnfitReplicas(RuntimeError):
    """The replicas are incompatible, as with different releases. Retrying does not help."""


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
        self.sizes = (_NUMBER * len(sizes))(*sizes)
        self.error: Exception | None = None  # a TransferError, or what `source` or `sink` raised
        self.on_end: Callable[[Exception | None], None] = lambda _error: None
        self._source, self._sink = source, sink
        self._sinks: dict[int, Pieces] = {}
        # For reading (True) and writing (False): the present part, and the rest of its buffer.
        self._open: dict[bool, tuple[Pieces, memoryview]] = {}

    def copy(self, reads: bool, part: int, offset: int, address: int, size: int) -> bool:
        """The library's read and write callback. It copies `size` bytes to or from `address`.

        Returns whether it has failed, because an exception cannot unwind through C.
        """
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
        """The library's callback for a part that differs. Returns whether to receive it."""
        if (pieces := self._sink(part, size)) is not None:
            self._sinks[part] = pieces
        return pieces is not None

    def end(self, status: int, message: bytes) -> None:
        """The library's last callback."""
        if status != _library.OK and self.error is None:
            kinds = {_library.INVALID: InvalidTransfer, _library.REFUSED: UnfitReplicas}
            self.error = kinds.get(status, TransferError)(message.decode(errors="replace"))
        _under_way.discard(self)
        self.on_end(self.error)


_under_way: set[Parts] = set()  # keeps them alive while the library has their addresses
_CALLBACKS: dict[str, Any] = {
    "read": _COPY(lambda *given: given[-1].copy(True, *given[:-1])),
    "wants": _WANTS(lambda part, size, parts: parts.wants(part, size)),
    "write": _COPY(lambda *given: given[-1].copy(False, *given[:-1])),
    "end": _END(lambda status, message, parts: parts.end(status, message)),
}


class Transfer(_library.Sized):
    """weightmesh_transfer. The caller sets three fields, and `describe` sets the rest.

    `meeting` is an id that all participants share, and `replicas` is their number. The replica with
    the highest `rank`, a priority, wins.
    """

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
        """Whether the joiner wants compressed state. An older library's struct lacks that field."""
        return bool(self.struct_size > Transfer.is_brief.offset and self.is_brief)

    def describe(self, parts: Parts) -> None:
        _under_way.add(parts)
        self.parts, self.sizes, self.context = len(parts.sizes), parts.sizes, parts
        for name, callback in _CALLBACKS.items():
            setattr(self, name, callback)

    def run(self, options: _library.Options, parts: Parts) -> None:
        """Takes part in the transfer, and blocks until it ends. Raises `parts.error` on failure."""
        self.describe(parts)
        status = _library.library().weightmesh_transfer_state(options, self, None, 0)
        if status != _library.OK:
            raise parts.error or MemoryError("the library has no memory for a transfer")
