"""Transfer: copies named values from one replica to others, over the data plane, where they differ.

It uses the copy of the first weights, in two short runs of its own:

1. The winner's table is copied: a checksum and a size for each bucket of names. Then a consensus
   over flags tells all replicas which buckets any of them lacks.
2. If there are any, those buckets are copied.
"""

from __future__ import annotations

import array
import contextlib
import ctypes
import zlib
from dataclasses import dataclass
from typing import Any, Iterator, Mapping

from .._native import library as _library
from .._native.library import library
from .packing import Packed, unpack

# The name of the value that has a bucket to itself, so that a replica can refuse it.
STATE = ""
_BUCKETS = 2048
_WORD = 4
_INT8 = 3


class TransferError(RuntimeError):
    """A replica did not come in time, or was lost."""


@dataclass(frozen=True)
class Transfer:
    """All replicas give the same `name`, `replicas`, `ticket` and `guest`."""

    main: _library.Options  # of the replica in its training run
    name: str
    replicas: int
    rank: int  # the highest one wins; among equals the lowest replica_name
    patience_seconds: float
    ticket: int = 0
    guest: int = 0
    shows_progress: bool = True  # only the trainer's thread may

    def run(
        self, values: Mapping[str, Packed], device_mesh: Any = None, takes_state: bool = True
    ) -> dict[str, Any]:
        """The winner's values in the buckets that differ here; None for a name that it lacks."""
        buckets: list[list[tuple[Packed, Packed]]] = [[] for _ in range(_BUCKETS)]
        for name, value in sorted(values.items()):
            buckets[_bucket_of(name)].append((Packed(name, is_snapshot=False), value))
        own = array.array("I", [word for bucket in buckets for word in _summary(bucket)])
        table = own[:]
        with self._copied("table", table) as (handle, weights):
            sizes = [_WORD * words for words in table[1::2]]
            differ = [table[2 * k : 2 * k + 2] != own[2 * k : 2 * k + 2] for k in range(_BUCKETS)]
            lacks = [is_other and (takes_state or k > 0) for k, is_other in enumerate(differ)]
            flags = memoryview(table).cast("B").cast("f")
            flags[:] = array.array("f", [*lacks, *[0] * _BUCKETS])
            _check(library().weightmesh_consensus(handle, weights, 1e-10, 0, None), handle)
            wanted = [k for k in range(_BUCKETS) if flags[k] > 0.25 / self.replicas]
        received: dict[str, Any] = {name: None for name in values if lacks[_bucket_of(name)]}
        data = bytearray(sum(sizes[k] for k in wanted))
        if not data:
            return received
        places, rest = {}, memoryview(data)
        for k in wanted:
            places[k], rest = rest[: sizes[k]], rest[sizes[k] :]
            if not differ[k]:
                _write(buckets[k], places[k])
        with self._copied("data", data):
            pass
        for k in wanted:
            rest = places[k]
            while lacks[k] and len(rest) >= _WORD:
                name, rest = unpack(rest, None)
                received[name], rest = unpack(rest, device_mesh)
        return received

    @contextlib.contextmanager
    def _copied(self, part: str, data: Any) -> Iterator[tuple[ctypes.c_void_p, _library.Weights]]:
        """Replaces `data` by the winner's, bit for bit. Yields the handle of that run."""
        view = memoryview(data).cast("B")
        shape = (ctypes.c_uint64 * 1)(len(view) // _WORD)
        tensor = _library.Tensor(name=part.encode(), shape=shape, rank=1)
        address = ctypes.c_void_p(ctypes.addressof(ctypes.c_ubyte.from_buffer(view)))
        weights = _library.Weights(data=ctypes.addressof(address), count=1)
        run_id = self.main.run_id[:200].decode(errors="ignore")
        options = _library.Options(
            socket_path=self.main.socket_path,
            run_id=f"{run_id}@{self.name}-{part}".encode(),
            replica_name=self.main.replica_name,
            replicas_min=self.replicas,
            seed=self.ticket,
            guest=self.guest if part == "table" else 0,
            wire=0 if part == "table" else _INT8,  # no round follows, and it has the least memory
            slots=2,
            segments=_library.SEGMENTS_AUTO,
            allow_different_init=_library.COPY_FIRST,
            start_patience_ms=int(1000 * (self.patience_seconds + len(view) / 50e6)),
            rejoin_timeout_ms=_library.NEVER_REJOIN,
            counts_steps=1,
            is_transfer=1,
            start_step=self.rank,
        )
        if self.shows_progress:
            options.progress = self.main.progress
        handle = ctypes.c_void_p()
        try:
            _check(library().weightmesh_attach(options, tensor, weights, handle), handle)
            yield handle, weights
            library().weightmesh_leave(handle)
        finally:
            library().weightmesh_detach(handle)


def _check(status: int, handle: ctypes.c_void_p) -> None:
    if status != _library.OK:
        raise TransferError(_library.message(handle))


def _bucket_of(name: str) -> int:
    return 0 if name == STATE else 1 + zlib.crc32(name.encode()) % (_BUCKETS - 1)


def _summary(bucket: list[tuple[Packed, Packed]]) -> tuple[int, int]:
    """Its checksum, and its size in words."""
    checksum = size = 0
    for name, value in bucket:
        checksum = value.checksum(name.checksum(checksum))
        size += name.size + value.size
    if size >= _WORD << 32:
        raise ValueError(f"{size} bytes are too many for one transfer: at most 16 GiB of `state`")
    return checksum, -(-size // _WORD)


def _write(bucket: list[tuple[Packed, Packed]], place: memoryview) -> None:
    for pair in bucket:
        for packed in pair:
            for piece in packed.pieces():
                place[: len(piece)] = piece
                place = place[len(piece) :]
