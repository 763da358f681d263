"""Elects the one replica that writes a periodic checkpoint to a path that several share.

All replicas of a run train nearly the same model, so one write is enough. The winner is the replica
that gets the path's Lease, a small lock file with a heartbeat. The election runs on a background
thread, so a slow store does not stall the training. It precedes the snapshot of the model, so only
the winner pays for that copy. The other replicas watch the file, and take over if the winner fails.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import threading
import time
from typing import Callable

from .._storage.entries import Header
from .._storage.lease import Lease
from .._storage.locations import Location, resolved
from .._storage.url import Url

# How long the constructor waits for the first result on a disk. A disk answers at once unless it
# hangs, so the write can usually begin in the step in which it is due.
_DISK_WAIT_SECONDS_MAX = 5.0


class Election:
    """One election, which starts at once. The training thread polls `is_over` in each step.

    find_newer() returns the header of the file at `location` if another replica has saved new steps
    there, and otherwise None. Such a file makes this replica's write unnecessary if it is younger
    than `every_seconds`, or if it appeared during the election.
    """

    def __init__(
        self, location: Location, find_newer: Callable[[], Header | None], every_seconds: float
    ) -> None:
        self.lease = Lease(resolved(location))
        self.is_over = False
        # The result, once `is_over`: None if this replica has won, or else the other one's file.
        self.recent: Header | None = None
        self.write_seconds = 0.0  # how long that file took to write; 0 if not observed
        self._find_newer, self._every_seconds = find_newer, every_seconds
        self._seen: set[Header | None] = set()  # the results of find_newer() so far
        self._has_polled = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)
        try:
            self._thread.start()
        except RuntimeError:  # Python may start no thread during its exit
            self.is_over = True
        else:
            self._has_polled.wait(0 if isinstance(location, Url) else _DISK_WAIT_SECONDS_MAX)

    def cancel(self) -> None:
        """Ends the election, and releases the lease if this replica holds it."""
        self.lease.cancel()
        if self._thread.is_alive():
            self._thread.join()
        self.lease.close()

    def _run(self) -> None:
        """The background thread. It waits until we hold the lease, or until that is needless."""
        try:
            self.lease.wait(self._is_needless, self._has_polled.set)
        finally:
            self.is_over = True
            self._has_polled.set()

    def _is_needless(self) -> bool:
        """Whether another replica's write has made ours unnecessary. Sets `recent` if so."""
        if (found := self._find_newer()) is not None:
            age = max(time.time() - found.saved_at, 0)
            is_new = self._seen and found not in self._seen  # it appeared during this election
            if is_new or age < self._every_seconds:
                self.recent = found
                self.write_seconds = age if is_new else 0
        self._seen.add(found)
        return self.recent is not None
