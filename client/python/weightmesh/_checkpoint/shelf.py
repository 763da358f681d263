"""Shelf: moves a file aside if a checkpoint would replace it, and it is not of this job."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
from pathlib import Path
from typing import Any, Callable, Iterator, cast

from .._news import tell_kept
from .._standing import Standing
from .draft import turn
from .entries import Header, UnfitCheckpoint
from .lease import Lease
from .places import Place, beside, full_name
from .url import StoreError, Url

_log = logging.getLogger("weightmesh")


class Shelf:
    """Only the rank that writes uses it, with one thread at a time for each path.

    `peek` reads the header of a checkpoint, and raises UnfitCheckpoint or OSError.
    """

    def __init__(self, standing: Standing, peek: Callable[[Place], Header]) -> None:
        self._standing, self._peek = standing, peek
        self.rejected: Header | None = None  # a file that stays, although it may be of this job
        self.loaded: Header | None = None  # the file from which this replica has begun
        # What another job has written while this one runs, and where it is now.
        self._latest: dict[Place, tuple[Header, Place]] = {}

    def make_room(self, path: Place, is_asked: bool = False) -> None:
        """A write holds the lock of `path`, and is about to replace it. `is_asked`: the script has
        called Mesh.save."""
        if not path.exists() or not (isinstance(path, Url) or _has_content(path)):
            return
        try:
            header = self._peek(path)
        except StoreError:
            raise
        except (UnfitCheckpoint, OSError) as error:
            is_new = isinstance(path, Path) and path.stat().st_mtime > self._standing.began_at
            if not (is_new and isinstance(error, PermissionError)):  # a replica of another user
                self._move(path, "unusable", "is no checkpoint of this job", is_asked)
            return
        # For a new file the run's name decides. A replica that has never met the run does not know
        # the job, and another run of the job may be a second experiment.
        is_new = header.saved_at > self._standing.job_at
        is_other = header.version.run_id != self._standing.run_id
        is_kept = is_other if is_new and header != self.loaded else self._is_foreign(header)
        if is_kept or header == self.rejected:
            self._move_checkpoint(path, header, is_asked)

    def clear(self, path: Place) -> None:
        """Moves only what is surely of another job. So the next start finds no such file, even if
        the job ends before its first write."""
        with contextlib.suppress(UnfitCheckpoint, OSError):  # the first write tries again
            if self._is_foreign(self._peek(path)):
                with _turn(path):  # a replica that shares the path may have been faster
                    if self._is_foreign(header := self._peek(path)):
                        is_asked = bool(self._standing.job.start_over)
                        place = self._move_checkpoint(path, header, is_asked)
                        if is_asked:
                            tell_kept(full_name(place))

    def _is_foreign(self, header: Header) -> bool:
        is_untrained = header == self.loaded and not header.version.step  # the run has a new job
        return header.job.number != self._standing.job.number and not is_untrained

    def _move_checkpoint(self, path: Place, header: Header, is_asked: bool) -> Place:
        run_id, step = header.version.run_id, header.version.step
        cause = f"holds step {step} of run {run_id}, which this job does not go on from"
        place = self._move(path, f"{run_id}-step-{step}", cause, is_asked)
        # Two jobs that write to one path would fill the disk. That job has replaced its own file.
        earlier, earlier_place = self._latest.pop(path, (None, path))
        if earlier and earlier.job == header.job and header.version.is_ahead_of(earlier.version):
            earlier_place.unlink(missing_ok=True)
        is_file = isinstance(place, Url) or place.is_file()
        if header.saved_at > self._standing.began_at and is_file:
            self._latest[path] = header, place
        return place

    def _move(self, path: Place, label: str, cause: str, is_asked: bool) -> Place:
        labels = itertools.chain([label], (f"{label}-{k}" for k in itertools.count(2)))
        place = next(x for x in (beside(path, y) for y in labels) if not _is_taken(x))
        path.rename(cast(Any, place))  # both are of one kind
        if is_asked:
            _log.info("%s %s. It is kept as %s", path, cause, place)
        else:
            _log.warning("%s %s. It is kept as %s", path, cause, place)
        return place


def _has_content(path: Path) -> bool:
    return any(path.iterdir()) if path.is_dir() else path.stat().st_size > 0


def _is_taken(path: Place) -> bool:
    return path.exists() if isinstance(path, Url) else os.path.lexists(path)


@contextlib.contextmanager
def _turn(path: Place) -> Iterator[None]:
    if isinstance(path, Url):
        with contextlib.closing(Lease(path)) as lease:
            if not lease.wait(lambda: not path.exists()):
                raise FileNotFoundError(str(path))
            lease.keep()
            yield
    else:
        with turn(path):
            yield
