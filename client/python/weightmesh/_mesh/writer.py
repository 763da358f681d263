"""weightmesh.is_writer(): picks the one process that writes a script's files to a shared folder.

In a training *run*, several *replicas* of a model each run the same script. is_writer() replaces
`if rank == 0`, because replicas come and go. The writer holds a FolderLock. If it has a Mesh, it
also keeps a status file with the *version* of its model, which says how many of the run's steps
that model contains. The file serves two purposes:

- The other replicas see when the writer hangs or is cut off from the run, and take over.
- A replica that has trained alone sees that the folder has a better model, and does not write.

`own`, a VersionTracker, describes our model. A version's `shared_step` is the last step taken
together with the run, and `is_agreed` says that the model is a global average. Versions compare by
`shared_step` first. `own.is_apart` means that we are cut off from the run, and `has_left` that our
Mesh has ended. own.protected_since_time() is the time of our launch, or of the average that our
model comes from. Anything written before then is outdated.
"""

from __future__ import annotations

import contextlib
import logging
import os
import threading
import time
from pathlib import Path
from typing import NamedTuple

from .._base.folder import FolderLock, read_json, write_json
from .._base.model_version import ModelVersion, VersionTracker

_log = logging.getLogger("weightmesh")

_STATUS_FILE = ".weightmesh-written"
# Before its lock is taken away, a writer gets this long to update its status or finish a write.
_GRACE_SECONDS = 5.0
_STATUS_WAIT_SECONDS = 1.0  # how long a new writer may take to write its status
_POLL_SECONDS = 0.02  # short, because the script is blocked in is_writer meanwhile
# A replica counts as left behind from this many steps on. Smaller gaps are usual among replicas
# that train together.
_STEPS_BEHIND = 16

_folders: dict[Path, _Folder] = {}
_tracker: VersionTracker | None = None  # of this process's newest Mesh


class _WriterStatus(NamedTuple):
    """The content of the status file."""

    version: ModelVersion
    is_apart: bool  # it is cut off from its run
    stands_still: bool  # it takes no steps, and not because it is writing
    written_at: float
    holder: int  # FolderLock.number of the writer


def is_writer(folder: str | os.PathLike[str] = ".") -> bool:
    """Whether this process is the one that should write to `folder`, which is made if need be.

        if weightmesh.is_writer("out"):
            torch.save(model.state_dict(), "out/model.pt")

    Of all processes that ask about one folder, the first gets True until it ends or loses its run.
    Then the next one does, so ask before each write. A replica that has lost its run gets False if
    the run has gone on and has written there. Replicas with disks of their own all get True. Of the
    ranks of a group only one does, so call nothing under this condition that needs all ranks or
    replicas. After the death of a writer on another machine, the call may take 20 s.
    """
    path = Path(os.path.realpath(folder))
    view = _folders.get(path) or _folders.setdefault(path, _Folder(path))
    return view.try_acquire(_tracker)


def announce(tracker: VersionTracker) -> None:
    """Updates the status files. A Mesh calls it at its start and whenever its version jumps."""
    global _tracker
    _tracker = tracker
    for folder in list(_folders.values()):
        folder.write_status()


def _forget_mesh() -> None:
    """After a fork the Mesh and the locks belong to the parent."""
    global _tracker
    _tracker = None
    _folders.clear()


os.register_at_fork(after_in_child=_forget_mesh)


class _Folder:
    """This process's view of one folder."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._lock = FolderLock(path, "writer", self._watch_steps)
        self._status_lock = threading.Lock()
        self._has_warned = False
        # The step at which is_writer last returned True. The script may be writing while it lasts.
        self._granted_step: int | None = None
        self._watched_step: int | None = None  # the step at the lock's last heartbeat
        self._stands_still = False

    def try_acquire(self, own: VersionTracker | None) -> bool:
        """Returns whether this process may write now. `own` is None if it has no Mesh."""
        is_behind = own is not None and self._has_later_model(own)
        if is_behind:
            self._lock.release()
        elif self._lock.take() or (own is not None and self._take_over(own)):
            self._granted_step = None if own is None else own.step
            self.write_status()
            return True
        # Another writer from our own run is the normal case, and needs no warning.
        if not self._has_warned and (is_behind or not self._has_writer_of_run(own)):
            self._has_warned = True
            _log.warning(
                "another process writes to %s, or has left a later model there. If it belongs "
                "to another job, use another folder",
                self._path,
            )
        return False

    def write_status(self) -> None:
        """Publishes our model's version, if we are the writer and have a Mesh."""
        if _tracker is None or not self._lock.is_held():
            return
        # A full disk is ignored here. The script notices it when it writes.
        with self._status_lock, contextlib.suppress(OSError):
            status = _WriterStatus(
                version=_tracker.version(),
                is_apart=_tracker.is_apart,
                stands_still=self._stands_still,
                written_at=time.time(),
                holder=self._lock.number,
            )
            write_json(self._path / _STATUS_FILE, status, status.holder)

    def _read_status(self, own: ModelVersion) -> _WriterStatus | None:
        """The writer's status, or None unless it belongs to the same run as `own`."""
        try:
            version, *rest = read_json(self._path / _STATUS_FILE)
            status = _WriterStatus(ModelVersion(*version), *rest)
        except (OSError, ValueError, TypeError):
            return None
        return status if status.version.run_id == own.run_id else None

    def _has_writer_of_run(self, own: VersionTracker | None) -> bool:
        """Whether the writer is a replica of our run. Waits briefly for a new writer's status."""
        end = time.monotonic() + _STATUS_WAIT_SECONDS
        while own is not None and time.monotonic() < end:
            if self._read_status(own.version()) is not None:
                return True
            time.sleep(_POLL_SECONDS)
        return False

    def _watch_steps(self) -> None:
        """Called at each heartbeat of the lock. Publishes whether our training has stalled."""
        if _tracker is not None:
            before = self._watched_step
            self._watched_step = _tracker.step
            # No step is expected while the script may still be writing its files.
            may_write = before == self._granted_step and not self._stands_still
            stands_still = before == self._watched_step and not may_write
            if stands_still != self._stands_still:
                self._stands_still = stands_still
                self.write_status()

    def _has_later_model(self, own: VersionTracker) -> bool:
        """Whether the folder has a better model than ours, which we must not overwrite."""
        version = own.version()
        status = self._read_status(version)
        if status is None or status.written_at <= own.protected_since_time():
            return False  # there is no model, or an outdated one
        is_out_of_run = own.is_apart or own.has_left
        lacks_average = status.version.is_agreed and not version.is_agreed
        if is_out_of_run or lacks_average:
            return status.version > version
        # Replicas that train together are always a few steps apart.
        return status.version.shared_step >= version.shared_step + _STEPS_BEHIND

    def _take_over(self, own: VersionTracker) -> bool:
        """Takes the lock from a writer that is cut off, hangs, or has missed the last average."""
        version, began = own.version(), time.monotonic()
        while not own.is_apart and (status := self._read_status(version)) is not None:
            behind = version.shared_step - status.version.shared_step
            has_missed_average = version.is_agreed and status.version < version
            hangs = status.stands_still and behind >= _STEPS_BEHIND
            if not (status.is_apart or has_missed_average or hangs):
                break
            # The writer has not recovered within the grace period.
            if time.monotonic() > began + _GRACE_SECONDS:
                return self._lock.take(preempts=status.holder)
            time.sleep(_POLL_SECONDS)
        return False
