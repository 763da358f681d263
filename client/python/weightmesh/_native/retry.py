"""The library's policy of when to try again to get into a run, as retry.h declares it."""

from __future__ import annotations

import ctypes
import enum
import time

from .library import Sized, fields, library


class RetryReason(enum.IntEnum):
    """Those of weightmesh_setback that this package meets."""

    NO_DAEMON = 1
    STILL_ALONE = 4
    FOUNDER_LOST = 5
    SHARDS_APART = 6
    NO_BLOB = 7
    NO_DONOR = 8


class Retry(Sized):
    """weightmesh_retry"""

    _fields_ = fields(("again pause_ms patience_ms", ctypes.c_uint64))


class Tries:
    """Counts the failures in a row of one kind. `next` is the library's decision after them."""

    def __init__(self, reason: RetryReason) -> None:
        self.failures = 0
        self.next = Retry()
        self._reason = reason
        self._first_failure = 0.0
        self._query_policy(0, 0)

    def note_failure(self, seconds: float = 0) -> bool:
        """The last try took so long. Returns whether another one follows."""
        now = time.monotonic()
        self._first_failure = self._first_failure if self.failures else now
        self.failures += 1
        self._query_policy(now - self._first_failure, seconds)
        return bool(self.next.again)

    def await_next(self) -> bool:
        """The same, and makes the pause."""
        if self.note_failure():
            time.sleep(self.next.pause_ms / 1000)
        return bool(self.next.again)

    def _query_policy(self, elapsed: float, seconds: float) -> None:
        numbers = self.failures, int(1000 * elapsed), int(1000 * seconds)
        library().weightmesh_next_try(self._reason, *numbers, self.next)
