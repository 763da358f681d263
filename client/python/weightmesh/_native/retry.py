"""Binds include/weightmesh/retry.h, the C library's backoff policy for joining a training run.

The library repeats most failed attempts by itself. Some can only be repeated from Python, such as
those that involve several processes of one *replica*, a copy of the model. With this module they
use the same pauses and limits as the library's own.
"""

from __future__ import annotations

import time

from . import declarations as c
from .library import library


class Tries:
    """Counts consecutive failures of one kind. `next` is the library's decision after them."""

    def __init__(self, reason: c.Setback) -> None:
        self.failures = 0
        self.next = c.Retry()
        self._reason = reason
        self._first_failure = 0.0
        self._query_policy(0, 0)

    def note_failure(self, seconds: float = 0) -> bool:
        """Records a failed attempt that took `seconds`. Returns whether to try again."""
        now = time.monotonic()
        if not self.failures:
            self._first_failure = now
        self.failures += 1
        self._query_policy(now - self._first_failure, seconds)
        return bool(self.next.again)

    def await_next(self) -> bool:
        """Records a failure, and sleeps for the backoff. Returns whether to try again."""
        if self.note_failure():
            time.sleep(self.next.pause_ms / 1000)
        return bool(self.next.again)

    def _query_policy(self, elapsed: float, seconds: float) -> None:
        """Renews `next`, `elapsed` seconds after the first failure. The last try took `seconds`."""
        numbers = self.failures, int(1000 * elapsed), int(1000 * seconds)
        library().weightmesh_next_try(self._reason, *numbers, self.next)
