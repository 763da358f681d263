"""Shelf: moves a file aside if a checkpoint would replace it, and it is not of this job."""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import urllib.parse
from pathlib import Path
from typing import Callable

from .._news import tell_kept
from .._standing import Standing
from .draft import turn
from .entries import Header, UnfitCheckpoint

_log = logging.getLogger("weightmesh")

_LABEL_LENGTH_MAX = 80


class Shelf:
    """Only the rank that writes uses it, on one thread at a time.

    `peek` reads the header of a checkpoint, and raises UnfitCheckpoint or OSError.
    """

    def __init__(self, standing: Standing, peek: Callable[[Path], Header]) -> None:
        self._standing, self._peek = standing, peek
        self.rejected: Header | None = None  # a file that stays, although it may be of this job
        self.loaded: Header | None = None  # the file from which this replica has begun
        # What another job has written while this one runs, and where it is now.
        self._latest: dict[Path, tuple[Header, Path]] = {}

    def make_room(self, path: Path, is_asked: bool = False) -> None:
        """A write holds the lock of `path`, and is about to replace it. `is_asked`: the script has
        called Mesh.save."""
        if not path.exists() or not (any(path.iterdir()) if path.is_dir() else path.stat().st_size):
            return
        try:
            header = self._peek(path)
        except (UnfitCheckpoint, OSError) as error:
            is_new = path.stat().st_mtime > self._standing.began_at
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

    def clear(self, path: Path) -> None:
        """Moves only what is surely of another job. So the next start finds no such file, even if
        the job ends before its first write."""
        with contextlib.suppress(UnfitCheckpoint, OSError):  # the first write tries again
            if self._is_foreign(self._peek(path)):
                with turn(path):  # a replica that shares the path may have been faster
                    if self._is_foreign(header := self._peek(path)):
                        is_asked = bool(self._standing.job.start_over)
                        place = self._move_checkpoint(path, header, is_asked)
                        if is_asked:
                            tell_kept(place)

    def _is_foreign(self, header: Header) -> bool:
        is_untrained = header == self.loaded and not header.version.step  # the run has a new job
        return header.job.number != self._standing.job.number and not is_untrained

    def _move_checkpoint(self, path: Path, header: Header, is_asked: bool) -> Path:
        run_id, step = header.version.run_id, header.version.step
        cause = f"holds step {step} of run {run_id}, which this job does not go on from"
        place = self._move(path, f"{run_id}-step-{step}", cause, is_asked)
        # Two jobs that write to one path would fill the disk. That job has replaced its own file.
        earlier, earlier_place = self._latest.pop(path, (None, path))
        if earlier and earlier.job == header.job and header.version.is_ahead_of(earlier.version):
            earlier_place.unlink(missing_ok=True)
        if header.saved_at > self._standing.began_at and place.is_file():
            self._latest[path] = header, place
        return place

    def _move(self, path: Path, label: str, cause: str, is_asked: bool) -> Path:
        labels = itertools.chain([label], (f"{label}-{k}" for k in itertools.count(2)))
        place = next(x for x in (Path(beside(path, y)) for y in labels) if not os.path.lexists(x))
        os.rename(path, place)
        if is_asked:
            _log.info("%s %s. It is kept as %s", path, cause, place)
        else:
            _log.warning("%s %s. It is kept as %s", path, cause, place)
        return place


def beside(path: str | os.PathLike[str], label: str) -> str:
    safe = urllib.parse.quote(label.replace("/", "-"))[-_LABEL_LENGTH_MAX:]
    return f"{os.fspath(path).rstrip('/')}.{safe}"
