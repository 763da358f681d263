"""Election: finds out which of the replicas that share a checkpoint does a write by the clock.

It runs on its own thread, so a slow store stalls no training. It comes before the copy of the
model, so only the winner pays for that. The others watch, and take over if the winner fails.
"""

from __future__ import annotations

import threading
import time
from typing import Callable

from .entries import Header
from .lease import Lease
from .locations import Location, resolved
from .url import Url

# A disk answers at once unless it hangs, so the write can begin in the step in which it is due.
_DISK_WAIT_SECONDS_MAX = 5.0


class Election:
    """find_newer() returns the header of another replica's write with steps that are news here.
    That makes this write needless if it is younger than `every_seconds`, or has ended meanwhile."""

    def __init__(
        self, location: Location, find_newer: Callable[[], Header | None], every_seconds: float
    ) -> None:
        self.lease = Lease(resolved(location))
        self.is_over = False
        self.recent: Header | None = None  # once it is over; None: this replica has won
        self.write_seconds = 0.0  # of `recent`, if this replica has seen its end
        self._find_newer, self._every_seconds = find_newer, every_seconds
        self._seen: set[Header | None] = set()
        self._has_polled = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python may start no thread during its exit
            self.is_over = True
        else:
            self._has_polled.wait(0 if isinstance(location, Url) else _DISK_WAIT_SECONDS_MAX)

    def cancel(self) -> None:
        self.lease.cancel()
        if self._thread.is_alive():
            self._thread.join()
        self.lease.close()

    def _run(self) -> None:
        try:
            self.lease.wait(self._is_needless, self._has_polled.set)
        finally:
            self.is_over = True
            self._has_polled.set()

    def _is_needless(self) -> bool:
        if (found := self._find_newer()) is not None:
            age, is_new = (
                max(time.time() - found.saved_at, 0),
                self._seen and found not in self._seen,
            )
            if is_new or age < self._every_seconds:
                self.recent, self.write_seconds = found, age if is_new else 0
        self._seen.add(found)
        return self.recent is not None
