"""CheckpointBackup: copies the script's checkpoint to a second machine while the job trains.

Under `weightmesh run --ddp` most scripts save on rank 0, whose disk may vanish with its machine.
The *agents*, which replace torchrun, therefore do this after each save:

1. The agent of node rank 0 *offers* the checkpoint to its daemon, unless a pause is due.
2. The daemons choose the *keeper*, and give both agents a BackupOrder with their next replies.
3. On a thread of each agent, rank 0's sends the list of files, the keeper answers which it lacks,
   and rank 0's sends those. On a shared disk it lacks none.

The keeper holds the files in its BackupStore. It becomes rank 0 if that machine is lost.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import os
import shutil
import tempfile
import threading
import time
from typing import Callable

from ..._base.messages import say
from ..._base.permissions import PRIVATE_FILE
from ..._native.transfer import TransferError
from ..base.daemon_client import BackupOrder, MachineReport
from .backup_store import Backup, BackupStore, check_room
from .file_transfer import FileTransfer, pass_message
from .save_record import SaveRecord, stamp_of

# The pause after a copy is this many times as long as the copy, which so takes a fifth of the link.
_PAUSES_PER_COPY = 4


class _Cancelled(Exception):
    """The copy is no longer wanted, or the script has replaced its files."""


class CheckpointBackup:
    """One agent's part during one start of the script, which `generation` identifies.

    It keeps `stored_step` and `offered_step` of `report` up to date.
    """

    def __init__(
        self, record_path: str, node_rank: int, generation: int, report: MachineReport
    ) -> None:
        self._record_path, self._store = record_path, BackupStore(record_path)
        self._node_rank, self._generation, self._report = node_rank, generation, report
        self._saved_step = 0  # of the newest checkpoint that the script has reported
        self._newest: Backup | None = None  # that checkpoint, until it is offered
        self._offered: Backup | None = None
        self._order = BackupOrder()  # the last one
        self._thread = threading.Thread()
        self._is_cancelled = False
        self._next_offer_at = 0.0
        self._has_warned = False

    def on_request(self, saved_step: int) -> None:
        """Call it before each request to the daemon. The ranks then wait, and write no file."""
        if self._node_rank != 0:
            return
        if saved_step > self._saved_step:
            self._saved_step = self._report.stored_step = saved_step
            self._newest = Backup.of(SaveRecord.read(self._record_path))
        is_due = not self._thread.is_alive() and time.monotonic() >= self._next_offer_at
        if self._newest is not None and is_due:
            self._offered, self._newest = self._newest, None
            self._report.offered_step = self._saved_step

    def on_order(self, order: BackupOrder) -> None:
        """Call it with each reply. It begins this machine's part of a new order."""
        if order.step and order != self._order and self._node_rank in (0, order.keeper):
            self.close()
            self._order, self._is_cancelled = order, False
            part = self._send if self._node_rank == 0 else self._receive
            self._thread = threading.Thread(target=self._run, args=[part], daemon=True)
            self._thread.start()

    def close(self) -> None:
        """Ends a copy that is under way."""
        self._is_cancelled = True
        if self._thread.is_alive():
            self._thread.join()

    def _run(self, part: Callable[[], None]) -> None:
        try:
            part()
        except (_Cancelled, TransferError):
            pass  # the other machine may be lost, and the next checkpoint gets a new copy
        except OSError as error:
            if not self._has_warned:
                self._has_warned = True
                say(
                    f"the checkpoint of step {self._order.step} gets no copy on a second machine: "
                    f"{error}. Check the disk"
                )

    def _send(self) -> None:
        assert self._offered is not None
        backup = self._offered
        self._pass("files", json.dumps(backup).encode())
        began = time.monotonic()
        lacking = json.loads(self._pass("lacking", b""))
        latency = time.monotonic() - began  # the part of a transfer that does not use the link
        with contextlib.ExitStack() as snapshots:
            stamps = {}
            for name in lacking:
                # The script may overwrite its file long before a slow link has carried it.
                folder, stamp = os.path.dirname(name) or ".", stamp_of(name)
                if stamp != backup.files[name]:
                    raise _Cancelled
                check_room(folder, stamp[0])
                snapshot = snapshots.enter_context(tempfile.TemporaryFile(dir=folder))
                path = f"/proc/self/fd/{snapshot.fileno()}"
                with contextlib.suppress(FileNotFoundError):
                    shutil.copyfile(name, path)
                if stamp_of(name) != stamp:
                    raise _Cancelled
                stamps[path] = stamp
            began = time.monotonic()
            self._transfer(stamps, wanted=set())
        ended = time.monotonic()
        self._next_offer_at = ended + _PAUSES_PER_COPY * (ended - began - latency)

    def _receive(self) -> None:
        backup = Backup(*json.loads(self._pass("files", b"")))
        lacking = self._store.lacking(backup)
        self._pass("lacking", json.dumps(list(lacking)).encode())
        stamps = {path: list(map(int, backup.files[name])) for name, path in lacking.items()}
        self._transfer(stamps, wanted=set(stamps))
        self._store.commit(backup)
        self._report.stored_step = self._order.step

    def _transfer(self, stamps: dict[str, list[int]], wanted: set[str]) -> None:
        with contextlib.closing(FileTransfer(stamps, wanted, lambda _: PRIVATE_FILE)) as transfer:
            transfer.run(self._id_of("content"), 2, self._poll)
            for path in transfer.drafts:
                transfer.commit(path)

    def _pass(self, phase: str, message: bytes) -> bytes:
        return pass_message(self._id_of(phase), message, self._poll)

    def _id_of(self, phase: str) -> int:
        """The id of a transfer, which both machines derive alike."""
        text = f"{self._generation} {self._order.step} {self._order.keeper} {phase}"
        return int(hashlib.sha256(text.encode()).hexdigest()[:15], 16) + 1

    def _poll(self) -> None:
        if self._is_cancelled:
            raise _Cancelled
