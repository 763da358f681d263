"""Moves a file aside if a checkpoint would replace it, and it is not of this job."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
from pathlib import Path
from typing import Any, Callable, Iterator, cast

from .._trainer_events import publish_moved_checkpoint
from .._model_version import VersionTracker
from .draft import writer_lock
from .entries import Header, UnfitCheckpoint
from .lease import Lease
from .locations import Location, beside, full_name
from .url import StoreError, Url

_log = logging.getLogger("weightmesh")


class OverwriteGuard:
    """Only the rank that writes uses it, with one thread at a time for each path.

    `peek` reads the header of a checkpoint, and raises UnfitCheckpoint or OSError.
    """

    def __init__(self, tracker: VersionTracker, peek: Callable[[Location], Header]) -> None:
        self._tracker, self._peek = tracker, peek
        self.rejected: Header | None = None  # a file that stays, although it may be of this job
        self.loaded: Header | None = None  # the file from which this replica has begun
        # What another job has written while this one runs, and where it is now.
        self._latest: dict[Location, tuple[Header, Location]] = {}

    def make_room(self, path: Location, is_explicit: bool = False) -> None:
        """A write holds the lock of `path`, and is about to replace it. `is_explicit`: the script
        has called Mesh.save."""
        if not path.exists() or not (isinstance(path, Url) or _has_content(path)):
            return
        try:
            header = self._peek(path)
        except StoreError:
            raise
        except (UnfitCheckpoint, OSError) as error:
            is_new = isinstance(path, Path) and path.stat().st_mtime > self._tracker.began_at
            if not (is_new and isinstance(error, PermissionError)):  # a replica of another user
                self._move(path, "unusable", "is no checkpoint of this job", is_explicit)
            return
        # For a new file the run's name decides. A replica that has never met the run does not know
        # the job, and another run of the job may be a second experiment.
        is_new = header.saved_at > self._tracker.job_at
        is_other = header.version.run_id != self._tracker.run_id
        is_kept = is_other if is_new and header != self.loaded else self._is_foreign(header)
        if is_kept or header == self.rejected:
            self._move_checkpoint(path, header, is_explicit)

    def clear(self, path: Location) -> None:
        """Moves only what is surely of another job. So the next start finds no such file, even if
        the job ends before its first write."""
        with contextlib.suppress(UnfitCheckpoint, OSError):  # the first write tries again
            if self._is_foreign(self._peek(path)):
                with _exclusive(path):  # a replica that shares the path may have been faster
                    if self._is_foreign(header := self._peek(path)):
                        is_explicit = bool(self._tracker.job.start_over)
                        location = self._move_checkpoint(path, header, is_explicit)
                        if is_explicit:
                            publish_moved_checkpoint(full_name(location))

    def _is_foreign(self, header: Header) -> bool:
        is_untrained = header == self.loaded and not header.version.step  # the run has a new job
        return header.job.number != self._tracker.job.number and not is_untrained

    def _move_checkpoint(self, path: Location, header: Header, is_explicit: bool) -> Location:
        run_id, step = header.version.run_id, header.version.step
        cause = f"holds step {step} of run {run_id}, which this job does not go on from"
        location = self._move(path, f"{run_id}-step-{step}", cause, is_explicit)
        # Two jobs that write to one path would fill the disk. That job has replaced its own file.
        earlier, earlier_location = self._latest.pop(path, (None, path))
        if earlier and earlier.job == header.job and header.version.is_ahead_of(earlier.version):
            earlier_location.unlink(missing_ok=True)
        is_file = isinstance(location, Url) or location.is_file()
        if header.saved_at > self._tracker.began_at and is_file:
            self._latest[path] = header, location
        return location

    def _move(self, path: Location, label: str, cause: str, is_explicit: bool) -> Location:
        labels = itertools.chain([label], (f"{label}-{k}" for k in itertools.count(2)))
        location = next(x for x in (beside(path, y) for y in labels) if not _is_taken(x))
        path.rename(cast(Any, location))  # both are of one kind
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
    if isinstance(path, Url):
        with contextlib.closing(Lease(path)) as lease:
            if not lease.wait(lambda: not path.exists()):
                raise FileNotFoundError(str(path))
            lease.keep()
            yield
    else:
        with writer_lock(path):
            yield
