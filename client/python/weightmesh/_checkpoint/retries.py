"""Retries: what follows when a bucket or a disk refuses a write."""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from pathlib import Path
from typing import Callable

from .._ranks.ranks import Ranks
from .cancellation import Cancellation, Cancelled
from .entries import Saved
from .format import writing
from .locations import Location
from .fallbacks import local_locations
from .url import StoreError, Url

_log = logging.getLogger("weightmesh")

# A rented machine's disk vanishes with it, so a last write outlasts the usual outage of a store.
# With more, expired keys would keep the GPUs idle for nothing.
_OUTAGE_SECONDS_MAX = 120.0
_PAUSE_SECONDS = 3.0
# SIGKILL may end a last upload, and a silent store fails only after minutes. So the local copy
# begins after this time, which is well within Kubernetes' usual grace of 30 s.
_QUICK_UPLOAD_SECONDS = 5.0

WriteCopy = Callable[[Path, Cancellation], object]


def try_twice(write: Callable[[], Saved]) -> Saved:
    """A Url reads its credentials again after an error, and they may have been renewed."""
    with contextlib.suppress(StoreError):
        return write()
    return write()


class Retries:
    """For the last writes of one replica. They wait for one outage only once.

    All `writers` call `write` together, and get the same errors. There are several only under
    FSDP2, which writes to no bucket, so their clocks decide nothing."""

    def __init__(self, writers: Ranks) -> None:
        self._writers = writers
        self._give_up_at = math.inf

    def write(
        self,
        location: Location,
        write: Callable[[], Saved],
        write_copy: WriteCopy,
        may_be_killed: bool,
    ) -> Saved:
        """Raises OSError if `location` stays without the model, even if there is a local copy."""
        paths = self._writers.on_first(lambda: local_locations(location))
        copy = _LocalCopy(paths, write_copy, is_early=may_be_killed and isinstance(location, Url))
        try:
            with writing(location), contextlib.closing(copy):
                try:
                    saved = try_twice(write)
                except OSError as error:
                    copy.complete()
                    saved = self._await_store(location, write, error)
        except OSError as error:
            if copy.path is None:
                raise
            raise OSError(
                f"{error}. The model is in {copy.path} instead, where the next start finds it. "
                "Keep that disk until then"
            ) from None
        self._give_up_at = math.inf
        if copy.path is not None:
            copy.path.unlink(missing_ok=True)
        return saved

    def _await_store(self, location: Location, write: Callable[[], Saved], error: OSError) -> Saved:
        if isinstance(error, StoreError) and self._give_up_at == math.inf:
            self._give_up_at = time.monotonic() + _OUTAGE_SECONDS_MAX
            _log.warning("the write to %s is tried again for two minutes: %s", location, str(error))
        while isinstance(error, StoreError) and time.monotonic() < self._give_up_at:
            time.sleep(_PAUSE_SECONDS)
            with contextlib.suppress(StoreError):
                return write()
        raise error


class _LocalCopy:
    """If it `is_early`, a thread begins it as soon as the upload turns out to be slow."""

    def __init__(self, paths: list[Path], write: WriteCopy, is_early: bool) -> None:
        self._paths, self._write = paths, write
        self._cancellation = Cancellation(is_possible=True)
        self.path: Path | None = None  # once it is written
        self._timer = threading.Timer(_QUICK_UPLOAD_SECONDS, self._try_locations)
        if is_early:
            with contextlib.suppress(RuntimeError):  # Python may start no thread during its exit
                self._timer.start()

    def complete(self) -> None:
        self._await_thread()
        self._try_locations()

    def close(self) -> None:
        self._cancellation.cancel()
        self._await_thread()

    def _await_thread(self) -> None:
        self._timer.cancel()
        if self._timer.is_alive():
            self._timer.join()

    def _try_locations(self) -> None:
        for path in self._paths:
            # ValueError: the shards' ranks are on several machines, which do not share this folder.
            with contextlib.suppress(OSError, ValueError, Cancelled):
                if self.path is None:
                    self._cancellation.check()
                    self._write(path, self._cancellation)
                    self.path = path
