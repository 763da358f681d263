"""The library's transfer of state, as transfer.h declares it."""

from __future__ import annotations

import ctypes
from typing import Any, Callable, Iterator, Sequence

from . import library as _library

_NUMBER, _ADDRESS = ctypes.c_uint64, ctypes.c_void_p
_COPY = ctypes.CFUNCTYPE(ctypes.c_int, _NUMBER, _NUMBER, _ADDRESS, ctypes.c_size_t, _ADDRESS)
_WANTS = ctypes.CFUNCTYPE(ctypes.c_int, _NUMBER, _NUMBER, _ADDRESS)
_MESSAGE_BYTES = 2048


class TransferError(RuntimeError):
    """A replica did not come in time, or was lost."""


class InvalidTransfer(TransferError):
    """An argument is wrong, or this replica's values have changed during the transfer."""


class UnfitReplicas(RuntimeError):
    """Another try does not help, as with a trainer of an earlier release."""


class Transfer(_library.Sized):
    """weightmesh_transfer. The caller sets who meets, and `run` sets the rest."""

    _fields_ = _library.fields(
        ("meeting replicas guest parts window_bytes rank patience_ms", _NUMBER),
        ("sizes", ctypes.POINTER(_NUMBER)),
        ("read", _COPY),
        ("wants", _WANTS),
        ("write", _COPY),
        ("context", _ADDRESS),
    )

    def run(
        self,
        options: _library.Options,
        sizes: Sequence[int],
        pieces_of: Callable[[int], Iterator[memoryview]],
        wants: Callable[[int], bool],
    ) -> dict[int, bytearray]:
        """The winner's parts that differ here and are wanted. Raises what `pieces_of` raises."""
        parts = _Parts(pieces_of, wants)
        self.parts, self.sizes = len(sizes), (_NUMBER * len(sizes))(*sizes)
        self.read, self.write = _COPY(parts.guard(parts.read)), _COPY(parts.guard(parts.write))
        self.wants = _WANTS(parts.wants)
        message = ctypes.create_string_buffer(_MESSAGE_BYTES)
        status = _library.library().weightmesh_transfer_state(options, self, message, len(message))
        if parts.error is not None:
            raise parts.error
        if status != _library.OK:
            kinds = {_library.INVALID: InvalidTransfer, _library.REFUSED: UnfitReplicas}
            raise kinds.get(status, TransferError)(message.value.decode(errors="replace"))
        return parts.received


class _Parts:
    """The callbacks of one transfer."""

    def __init__(
        self, pieces_of: Callable[[int], Iterator[memoryview]], wants: Callable[[int], bool]
    ) -> None:
        self.received: dict[int, bytearray] = {}
        self.error: Exception | None = None
        self._pieces_of, self._wants = pieces_of, wants
        self._pieces: Iterator[memoryview] = iter(())
        self._rest = memoryview(b"")

    def guard(self, copy: Callable[[int, int, memoryview], None]) -> Callable[..., int]:
        """An exception cannot pass through the library."""

        def callback(part: int, offset: int, address: int, size: int, _context: Any) -> int:
            try:
                copy(part, offset, memoryview((ctypes.c_ubyte * size).from_address(address)))
            except Exception as error:
                self.error = error
            return self.error is not None

        return callback

    def read(self, part: int, offset: int, to: memoryview) -> None:
        if offset == 0:
            self._pieces, self._rest = self._pieces_of(part), memoryview(b"")
        to = to.cast("B")
        while to:
            self._rest = self._rest or next(self._pieces)
            size = min(len(to), len(self._rest))
            to[:size] = self._rest[:size]
            to, self._rest = to[size:], self._rest[size:]

    def wants(self, part: int, _size: int, _context: Any) -> int:
        if self._wants(part):
            self.received[part] = bytearray()
        return part in self.received

    def write(self, part: int, offset: int, data: memoryview) -> None:
        """A part grows with each window. To fill all of it first would keep the sender waiting."""
        self.received[part][offset:] = data.cast("B")
