"""Election: finds out which of the replicas that share a checkpoint does a write by the clock.

It runs on its own thread, so a slow store stalls no training. It comes before the copy of the
model, so only the winner pays for that. The others watch, and take over if the winner fails.
"""

from __future__ import annotations

import threading
from typing import Callable

from .entries import Header
from .lease import Lease
from .places import Place, resolved
from .url import Url

# A disk answers at once unless it hangs, so the write can begin in the step in which it is due.
_DISK_WAIT_SECONDS_MAX = 5.0


class Election:
    """find_recent() returns the header of another replica's write that makes this one needless."""

    def __init__(self, place: Place, find_recent: Callable[[], Header | None]) -> None:
        self.lease = Lease(resolved(place))
        self.is_over = False
        self.recent: Header | None = None  # once it is over; None: this replica has won
        self._find_recent = find_recent
        self._has_looked = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python may start no thread during its exit
            self.is_over = True
        else:
            self._has_looked.wait(0 if isinstance(place, Url) else _DISK_WAIT_SECONDS_MAX)

    def cancel(self) -> None:
        self.lease.cancel()
        if self._thread.is_alive():
            self._thread.join()
        self.lease.close()

    def _run(self) -> None:
        try:
            self.lease.wait(self._is_needless, self._has_looked.set)
        finally:
            self.is_over = True
            self._has_looked.set()

    def _is_needless(self) -> bool:
        self.recent = self._find_recent()
        return self.recent is not None
