"""Retries a checkpoint write that a bucket or a disk has refused.

A periodic write is tried twice. The last write before an exit matters more: it is retried for two
minutes, and the model is also saved to a local disk, where the next start finds it (fallbacks.py).

The only caller is the code that writes a Mesh's checkpoints. A StoreError is a failure of a bucket,
which may pass. Any other OSError is final, and only leads to the local copy.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from pathlib import Path
from typing import Callable

from .._ranks.ranks import Ranks
from .._storage.cancellation import Cancellation, Cancelled
from .._storage.entries import Saved
from .._storage.format import explaining_write_errors
from .._storage.locations import Location, local_locations
from .._storage.url import StoreError, Url

_log = logging.getLogger("weightmesh")

# How long a last write is retried. A rented machine's disk disappears with the machine, so it pays
# to outlast a short outage of the store. With a longer time, expired credentials would keep the
# GPUs idle for nothing.
_OUTAGE_SECONDS_MAX = 120.0
_PAUSE_SECONDS = 3.0  # between two tries
# If a last upload takes longer than this, the local copy begins in parallel. SIGKILL may end the
# upload, and an unresponsive store fails only after minutes. This time is well within Kubernetes'
# usual grace period of 30 s.
_QUICK_UPLOAD_SECONDS = 5.0

WriteCopy = Callable[[Path, Cancellation], object]  # writes the same model to a local path


def try_twice(write: Callable[[], Saved]) -> Saved:
    """Retries once, because a Url reloads its credentials, which may have been renewed."""
    with contextlib.suppress(StoreError):
        return write()
    return write()


class Retries:
    """Retries the last writes of one replica. Several writes share one timeout per outage.

    All ranks in `writers` call `write` together, and get the same errors. There are several writers
    only under FSDP2. That never writes to a bucket, so the ranks cannot disagree about a timeout.
    """

    def __init__(self, writers: Ranks) -> None:
        self._writers = writers
        self._give_up_at = math.inf  # the end of the present outage's timeout, if there is one

    def write(
        self,
        location: Location,
        write: Callable[[], Saved],
        write_copy: WriteCopy,
        may_be_killed: bool,
    ) -> Saved:
        """Calls write() until it succeeds. `may_be_killed` says that SIGKILL may follow soon.

        Raises OSError if `location` does not get the model, even if a local copy was saved.
        """
        # The local paths at which the next start looks for a fallback copy.
        paths = self._writers.on_first(lambda: local_locations(location))
        copy = _LocalCopy(paths, write_copy, is_early=may_be_killed and isinstance(location, Url))
        try:
            with explaining_write_errors(location), contextlib.closing(copy):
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
        """Retries until the timeout if `error` comes from an object store. Otherwise raises it."""
        if isinstance(error, StoreError) and self._give_up_at == math.inf:
            self._give_up_at = time.monotonic() + _OUTAGE_SECONDS_MAX
            _log.warning("the write to %s is tried again for two minutes: %s", location, str(error))
        while isinstance(error, StoreError) and time.monotonic() < self._give_up_at:
            time.sleep(_PAUSE_SECONDS)
            with contextlib.suppress(StoreError):
                return write()
        raise error


class _LocalCopy:
    """The fallback copy of one write, at the first of `paths` that works.

    With `is_early`, a timer thread begins the copy as soon as the upload turns out to be slow.
    """

    def __init__(self, paths: list[Path], write: WriteCopy, is_early: bool) -> None:
        self._paths, self._write = paths, write
        self._cancellation = Cancellation(is_possible=True)
        self.path: Path | None = None  # once it is written
        self._timer = threading.Timer(_QUICK_UPLOAD_SECONDS, self._try_locations)
        if is_early:
            with contextlib.suppress(RuntimeError):  # Python may start no thread during its exit
                self._timer.start()

    def complete(self) -> None:
        """Writes the copy now, unless the timer thread has done so."""
        self._await_thread()
        self._try_locations()

    def close(self) -> None:
        """Cancels a copy that is still being written."""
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
