"""Keeps a checkpoint write from destroying a file that does not belong to this job.

A *job* is one training across all its restarts, and has a random number. A *run* is the set of
replicas that train together now, and has a name. Each checkpoint's header has both.

The checkpoint's path may hold the result of an earlier experiment, or something that is no
checkpoint at all. Such a file is renamed, for example to `model.pt.RUN_ID-step-500`, before the
write replaces it.

At the start, the resume logic sets `rejected` and `loaded`, and calls `move_foreign_file`. After
that each write calls `move_aside_if_foreign`, just before it replaces the file.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
from pathlib import Path
from typing import Any, Callable, cast
from collections.abc import Iterator

from .._base.model_version import VersionTracker
from .._base.trainer_events import publish_moved_checkpoint
from .._storage.draft import writer_lock
from .._storage.entries import Header, UnfitCheckpoint
from .._storage.lease import Lease
from .._storage.locations import Location, beside, full_name
from .._storage.url import StoreError, Url

_log = logging.getLogger("weightmesh")


class OverwriteGuard:
    """Used only by the rank that writes, and by one thread at a time for each path.

    `tracker` knows our job and run. `peek` reads the header of a checkpoint, and raises
    UnfitCheckpoint or OSError.

    `tracker.began_at` is the time of this launch, and `tracker.job_at` the time since which our
    model belongs to its job. `tracker.job.start_over` is set if the job began with a request to
    start over.
    """

    def __init__(self, tracker: VersionTracker, peek: Callable[[Location], Header]) -> None:
        self._tracker, self._peek = tracker, peek
        # A file that the run did not resume from. It is preserved even if it is of this job.
        self.rejected: Header | None = None
        self.loaded: Header | None = None  # the file that this replica loaded at its start
        # By path: the header and the new location of the last file of a concurrent job that we
        # moved.
        self._latest: dict[Location, tuple[Header, Location]] = {}

    def move_aside_if_foreign(self, path: Location, is_explicit: bool = False) -> None:
        """Moves the file at `path` aside, unless it is an earlier checkpoint of this job.

        The caller holds the writer lock of `path`. `is_explicit` says that the script has called
        Mesh.save, so a move is expected, and is logged as information instead of a warning.
        """
        if not path.exists():
            return
        if isinstance(path, Path) and not _has_content(path):
            return
        try:
            header = self._peek(path)
        except StoreError:
            raise
        except (UnfitCheckpoint, OSError) as error:
            is_new = isinstance(path, Path) and path.stat().st_mtime > self._tracker.began_at
            # A new file that we may not read comes from a replica that runs as another user.
            is_from_peer = is_new and isinstance(error, PermissionError)
            if not is_from_peer:
                self._move(path, "unusable", "is not a checkpoint of this job", is_explicit)
            return
        # A file that was written since this job began is judged by its run's name, not its job. A
        # replica that has never met the run does not know the job, and another run of the same job
        # may be a second experiment.
        is_new = header.saved_at > self._tracker.job_at
        if is_new and header != self.loaded:
            is_kept = header.version.run_id != self._tracker.run_id
        else:
            is_kept = self._is_foreign(header)
        if is_kept or header == self.rejected:
            self._move_checkpoint(path, header, is_explicit)

    def move_foreign_file(self, path: Location) -> None:
        """At the start, moves a file aside if it certainly belongs to another job.

        The next start then does not find that file, even if this job ends before its first write.
        """
        with contextlib.suppress(UnfitCheckpoint, OSError):  # the first write tries again
            if self._is_foreign(self._peek(path)):
                with _exclusive(path):  # a replica that shares the path may have been faster
                    if self._is_foreign(header := self._peek(path)):
                        # If the user has asked to start over, the move is expected.
                        is_explicit = bool(self._tracker.job.start_over)
                        location = self._move_checkpoint(path, header, is_explicit)
                        if is_explicit:
                            publish_moved_checkpoint(full_name(location))

    def _is_foreign(self, header: Header) -> bool:
        """Whether the checkpoint belongs to another job."""
        # A run that begins from a file of step 0 gets a new job number, but that file is ours.
        is_untrained = header == self.loaded and not header.version.step
        return header.job.number != self._tracker.job.number and not is_untrained

    def _move_checkpoint(self, path: Location, header: Header, is_explicit: bool) -> Location:
        """Moves a readable checkpoint aside, and returns its new location."""
        run_id, step = header.version.run_id, header.version.step
        cause = f"holds step {step} of run {run_id}, which this job does not resume from"
        location = self._move(path, f"{run_id}-step-{step}", cause, is_explicit)
        # Two jobs that keep writing to one path would fill the disk with moved files. So delete the
        # other job's earlier file, which that job meant to replace anyway.
        earlier, earlier_location = self._latest.pop(path, (None, path))
        if earlier and earlier.job == header.job and header.version.is_ahead_of(earlier.version):
            earlier_location.unlink(missing_ok=True)
        is_file = isinstance(location, Url) or location.is_file()
        # Only a file that was written since our launch shows a job that is still running.
        if header.saved_at > self._tracker.began_at and is_file:
            self._latest[path] = header, location
        return location

    def _move(self, path: Location, label: str, cause: str, is_explicit: bool) -> Location:
        """Renames the file to `NAME.LABEL`, with a number added if that name is taken."""
        labels = itertools.chain([label], (f"{label}-{k}" for k in itertools.count(2)))
        candidates = (beside(path, each) for each in labels)
        location = next(each for each in candidates if not _is_taken(each))

        path.rename(cast(Any, location))  # both are Paths, or both are Urls
        if is_explicit:
            _log.info("%s %s. It is kept as %s", path, cause, location)
        else:
            _log.warning("%s %s. It is kept as %s", path, cause, location)
        return location


def _has_content(path: Path) -> bool:
    return any(path.iterdir()) if path.is_dir() else path.stat().st_size > 0


def _is_taken(path: Location) -> bool:
    return path.exists() if isinstance(path, Url) else os.path.lexists(path)


@contextlib.contextmanager
def _exclusive(path: Location) -> Iterator[None]:
    """Keeps the other writers of `path` out: by a lease in a bucket, and by a lock on a disk."""
    if isinstance(path, Url):
        with contextlib.closing(Lease(path)) as lease:
            if not lease.wait(lambda: not path.exists()):
                raise FileNotFoundError(str(path))
            lease.keep()
            yield
    else:
        with writer_lock(path):
            yield
