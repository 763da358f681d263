"""FileTransfer: copies checkpoint files from one machine to others, through the daemons.

Under `weightmesh run --ddp` it runs before the scripts start, if some machines lack the checkpoint
that one machine, the *source*, has written. It also makes the backups during the training. Each
file is one numbered *part* of a Transfer of the C library. The library streams the parts through
generators that yield buffers (`Pieces`).

A received file first goes into a Draft, a temporary file that replaces the target only on `commit`.
So a copy that fails destroys nothing.
"""

from __future__ import annotations

import functools
import os
import time
import zipfile
from pathlib import Path
from typing import Callable
from collections.abc import Mapping

from ..._base.messages import say
from ..._base.permissions import Permissions
from ..._mesh.options import find_names, make_options
from ..._native import declarations as c
from ..._native.transfer import Parts, Pieces, Transfer
from ..._native.waiting import Waiting
from ..._storage.draft import Draft

_PIECE_BYTES = 1 << 20  # files are read and written in chunks of this size
# A short copy prints no progress, and a long one prints a line at the second interval.
_FIRST_PROGRESS_SECONDS, _NEXT_PROGRESS_SECONDS = 5, 30

# The machines come to a backup at their next step, which may be minutes away.
_PATIENCE_MS = 600_000


def _run(transfer: Transfer, parts: Parts, on_progress: Callable[[bytes], object]) -> None:
    """Runs the transfer. on_progress(message) is called regularly, and may end it by raising."""
    # `waiting` holds an exception from a callback, and raises it when the block ends.
    with Waiting() as waiting:

        def check_signals_and_report(message: bytes) -> bool:
            waiting.deliver()  # runs the Python handlers of signals that came during the C call
            on_progress(message)
            return True

        # An exception cannot unwind through C, so it is kept and True ends the transfer.
        waiting.callback = c.PROGRESS(
            lambda message, _context: not waiting.guarded(check_signals_and_report, message)
        )
        transfer.run(make_options(find_names({}), c.HOST, waiting), parts)


def pass_message(transfer_id: int, own: bytes, poll: Callable[[], object]) -> bytes:
    """One of two machines gives a message, and the other b"". Both get that message."""
    received = [bytearray(own)]

    def receive(_part: int, size: int) -> Pieces:
        received[0] = bytearray(size)
        return iter([memoryview(received[0])])

    transfer = Transfer(meeting=transfer_id, replicas=2, rank=bool(own), patience_ms=_PATIENCE_MS)
    _run(transfer, Parts([len(own)], lambda _: iter([memoryview(own)]), receive), lambda _: poll())
    return bytes(received[0])


class FileTransfer:
    """One machine's side of a copy. Call `run`, then `commit` for each draft, and always `close`.

    `stamps` has the size and the modification time of each of the source's files, and `title` names
    them in messages. A copy without one runs in the background. `wanted` are the files that this
    machine lacks, and is empty only on the source. permissions(name) has those of a received file.
    The library compares checksums, so a file that has the same bytes already gets no draft.
    """

    def __init__(
        self,
        stamps: Mapping[str, list[int]],
        wanted: set[str],
        permissions: Callable[[str], Permissions],
        title: str = "",
    ) -> None:
        self._stamps, self._wanted, self._title = stamps, wanted, title
        self._permissions = permissions
        self._names = list(stamps)
        self.drafts: dict[str, Draft] = {}
        self._sinks: list[Pieces] = []
        self._report_at = time.monotonic() + _FIRST_PROGRESS_SECONDS

    def run(self, transfer_id: int, machines: int, poll: Callable[[], object]) -> None:
        """Sends or receives the files. All `machines` call it with the same `transfer_id`.

        It calls poll() while it waits. It raises TransferError, OSError, and what poll() raises.
        """
        if not self._names:
            return
        total = sum(size for size, _ in self._stamps.values())
        way = "gets" if self._wanted else "sends"
        if self._title:
            amount = f"{total / 1e6:.1f} MB"
            say(f"this machine {way} {self._title} ({amount}), as not all machines have it")

        def on_progress(message: bytes) -> None:
            """The library's message may end with "[progress]"."""
            if self._title and time.monotonic() > self._report_at and message.endswith(b"]"):
                self._report_at = time.monotonic() + _NEXT_PROGRESS_SECONDS
                say(f"copying {self._title}: {message.decode()[:-1].rpartition('[')[2]}")
            poll()

        # A local file of another size cannot be equal, so it is not even read.
        sizes = [size if _has_size(x, size) else 0 for x, (size, _) in self._stamps.items()]
        priority = 0 if self._wanted else 1  # the machine with the highest one sends
        transfer = Transfer(meeting=transfer_id, replicas=machines, rank=priority)
        transfer.patience_ms = 0 if self._title else _PATIENCE_MS
        _run(transfer, Parts(sizes, self._read, self._open), on_progress)
        # An empty file looks equal to a missing one, so the library has not asked for it.
        for part, (name, (size, _)) in enumerate(self._stamps.items()):
            if not size and not _has_size(name, 0):
                self._open(part, 0)
        for sink in self._sinks:
            list(sink)  # the generator has yet to write the last buffer that the library filled

    def is_cut_short(self, name: str) -> bool:
        """Whether a broken file would replace a whole one, as after a crash within torch.save."""
        draft = self.drafts[name]
        draft.flush()
        return zipfile.is_zipfile(name) and not zipfile.is_zipfile(draft.location)

    def commit(self, name: str) -> None:
        """Puts the received file in place, with the time of its original."""
        draft = self.drafts[name]
        _, modified_ns = self._stamps[name]

        def set_time() -> bool:
            os.utime(draft.location, ns=(modified_ns, modified_ns))
            return True

        draft.commit(set_time)

    def close(self) -> None:
        for draft in self.drafts.values():
            draft.close()

    def _read(self, part: int) -> Pieces:
        """Yields a file's bytes. The library asks for more only if the file has become shorter."""
        with open(self._names[part], "rb") as file:
            while piece := file.read(_PIECE_BYTES):
                yield memoryview(piece)
        raise OSError(f"{self._names[part]} has changed while it was being copied")

    def _open(self, part: int, size: int) -> Pieces | None:
        """Called for a file that differs. Returns its sink, or None to skip it."""
        if (name := self._names[part]) not in self._wanted:
            return None
        sink = self._write(name, size)
        self._sinks.append(sink)
        return sink

    def _write(self, name: str, size: int) -> Pieces:
        """Yields empty buffers for the library to fill, and appends each to the file's draft."""
        permissions = functools.partial(self._permissions, name)
        draft = self.drafts[name] = Draft(Path(name).absolute(), permissions)
        for offset in range(0, size, _PIECE_BYTES):
            piece = bytearray(min(_PIECE_BYTES, size - offset))
            yield memoryview(piece)
            draft.write(bytes(piece))


def _has_size(name: str, size: int) -> bool:
    """Whether the file exists and has that many bytes."""
    return os.path.isfile(name) and os.path.getsize(name) == size
