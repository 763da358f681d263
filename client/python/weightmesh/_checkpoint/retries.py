"""Retries: what follows when a bucket or a disk refuses a write."""

from __future__ import annotations

import contextlib
import logging
import math
import time
from pathlib import Path
from typing import Callable

from .entries import Saved
from .format import writing
from .places import Place
from .spares import local_places
from .url import StoreError

_log = logging.getLogger("weightmesh")

# A rented machine's disk vanishes with it, so a last write outlasts the usual outage of a store.
# With more, expired keys would keep the GPUs idle for nothing.
_OUTAGE_SECONDS_MAX = 120.0
_PAUSE_SECONDS = 3.0


def try_twice(write: Callable[[], Saved]) -> Saved:
    """A Url reads its credentials again after an error, and they may have been renewed."""
    with contextlib.suppress(StoreError):
        return write()
    return write()


class Retries:
    """For the last writes of one replica. They wait for one outage only once."""

    def __init__(self) -> None:
        self._give_up_at = math.inf

    def write(
        self, place: Place, write: Callable[[], Saved], write_copy: Callable[[Path], object]
    ) -> Saved:
        """Raises OSError if `place` stays without the model, even if there is a local copy."""
        copy = None
        try:
            with writing(place):
                try:
                    saved = try_twice(write)
                except OSError as error:
                    copy = _write_local_copy(place, write_copy)  # first, because SIGKILL may come
                    saved = self._await_store(place, write, error)
        except OSError as error:
            if copy is None:
                raise
            raise OSError(
                f"{error}. The model is in {copy} instead, where the next start finds it. Keep "
                "that disk until then"
            ) from None
        self._give_up_at = math.inf
        return saved

    def _await_store(self, place: Place, write: Callable[[], Saved], error: OSError) -> Saved:
        if isinstance(error, StoreError) and self._give_up_at == math.inf:
            self._give_up_at = time.monotonic() + _OUTAGE_SECONDS_MAX
            _log.warning("the write to %s is tried again for two minutes: %s", place, str(error))
        while isinstance(error, StoreError) and time.monotonic() < self._give_up_at:
            time.sleep(_PAUSE_SECONDS)
            with contextlib.suppress(StoreError):
                return write()
        raise error


def _write_local_copy(place: Place, write_copy: Callable[[Path], object]) -> Path | None:
    for copy in local_places(place):
        with contextlib.suppress(OSError):
            write_copy(copy)
            return copy
    return None
