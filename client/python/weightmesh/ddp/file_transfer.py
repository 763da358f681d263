"""FileTransfer: copies checkpoint files from one agent to others, through the daemons.

A received file first goes into a Draft, a temporary file that replaces the target only on `commit`.
So a copy that fails destroys nothing.
"""

from __future__ import annotations

import os
import time
import zipfile
from pathlib import Path
from typing import Callable, Mapping

from .._checkpoint.draft import Draft
from .._native import library as _library
from .._native.transfer import Parts, Pieces, Transfer
from .._native.waiting import Waiting
from .._options import find_names, make_options
from ..launcher.messages import say
from .save_record import stamp_of

_PIECE_BYTES = 1 << 20
_FIRST_PROGRESS_SECONDS, _NEXT_PROGRESS_SECONDS = 5, 30


class FileTransfer:
    """`stamps` has the size and time of each of the source's files, and `title` names them in
    messages.

    `wanted` are the files that this machine lacks, and is empty only on the source. The library
    compares checksums, so a file that has the same bytes already gets no draft.
    """

    def __init__(self, stamps: Mapping[str, list[int]], wanted: set[str], title: str) -> None:
        self._stamps, self._wanted, self._title = stamps, wanted, title
        self._names = list(stamps)
        self.drafts: dict[str, Draft] = {}
        self._sinks: list[Pieces] = []
        self._report_at = time.monotonic() + _FIRST_PROGRESS_SECONDS

    def run(self, meeting: int, machines: int, poll: Callable[[], object]) -> None:
        """All `machines` call it with the same `meeting`, a number that identifies this transfer.

        It raises TransferError, OSError, and what poll() raises.
        """
        if not self._names:
            return
        total = sum(size for size, _ in self._stamps.values())
        way = "gets" if self._wanted else "sends"
        say(f"this machine {way} {self._title} ({total / 1e6:.1f} MB), as not all machines have it")
        with Waiting() as waiting:

            def show(message: bytes, _context: object) -> bool:
                if time.monotonic() > self._report_at and message.endswith(b"]"):
                    self._report_at = time.monotonic() + _NEXT_PROGRESS_SECONDS
                    say(f"copying {self._title}: {message.decode()[:-1].rpartition('[')[2]}")
                return not waiting.guarded(lambda: (waiting.deliver(), poll()))

            waiting.callback = _library.PROGRESS(show)
            sizes = [size * (stamp_of(x)[:1] == [size]) for x, (size, _) in self._stamps.items()]
            transfer = Transfer(meeting=meeting, replicas=machines, rank=int(not self._wanted))
            options = make_options(find_names({}), _library.HOST, waiting)
            transfer.run(options, Parts(sizes, self._read, self._open))
        for part, (name, (size, _)) in enumerate(self._stamps.items()):
            if not size and stamp_of(name)[:1] != [0]:
                self._open(part, 0)
        for sink in self._sinks:
            list(sink)  # it has stopped before writing its last piece

    def is_cut_short(self, name: str) -> bool:
        """Whether a broken file would replace a whole one, as after a crash within torch.save."""
        (draft := self.drafts[name]).flush()
        return zipfile.is_zipfile(name) and not zipfile.is_zipfile(draft.location)

    def commit(self, name: str) -> None:
        """Puts the received file in place, with the time of its original."""
        draft, stamp = self.drafts[name], self._stamps[name]

        def set_time() -> bool:
            os.utime(draft.location, ns=(stamp[1], stamp[1]))
            return True

        draft.commit(set_time)

    def close(self) -> None:
        for draft in self.drafts.values():
            draft.close()

    def _read(self, part: int) -> Pieces:
        with open(self._names[part], "rb") as file:
            while piece := file.read(_PIECE_BYTES):
                yield memoryview(piece)
        raise OSError(f"{self._names[part]} has changed while it was being copied")

    def _open(self, part: int, size: int) -> Pieces | None:
        if (name := self._names[part]) not in self._wanted:
            return None
        self._sinks.append(sink := self._write(name, size))
        return sink

    def _write(self, name: str, size: int) -> Pieces:
        draft = self.drafts[name] = Draft(Path(name).absolute())
        for offset in range(0, size, _PIECE_BYTES):
            yield memoryview(piece := bytearray(min(_PIECE_BYTES, size - offset)))
            draft.write(bytes(piece))
