"""Lets the training thread cancel a checkpoint write that runs on a background thread.

The last checkpoint before an exit must not wait for a slow periodic upload, so it cancels that
upload. The cancelled write must then never replace the newer file.
"""

from __future__ import annotations

import contextlib
import threading
from typing import Callable
from collections.abc import Iterator


class Cancelled(Exception):
    """Raised in the writing thread after a cancellation. The old checkpoint is unchanged."""


class Cancellation:
    """The state of one write, shared by the writing thread and the thread that may cancel it.

    Either `cancel` or `commit` succeeds, never both. With `is_possible=False` the write cannot be
    cancelled at all, as when it runs on the training thread.
    """

    def __init__(self, is_possible: bool = False) -> None:
        self.is_possible = is_possible
        self._is_cancelled = False
        self._lock = threading.Lock()
        self._aborts: list[Callable[[], None]] = []

    def cancel(self) -> bool:
        """Cancels the write and aborts its I/O. Returns False if it can no longer be cancelled."""
        with self._lock:
            self._is_cancelled = self.is_possible
            while self._is_cancelled and self._aborts:
                abort = self._aborts.pop()
                abort()
        return self._is_cancelled

    def check(self) -> None:
        """Raises Cancelled if the write was cancelled. The writer calls it between chunks."""
        if self._is_cancelled:
            raise Cancelled

    def commit(self) -> None:
        """Marks the point of no return before the file is replaced, or raises Cancelled."""
        with self._lock:
            self.check()
            self.is_possible = False

    @contextlib.contextmanager
    def aborted_by(self, abort: Callable[[], None]) -> Iterator[None]:
        """Registers `abort`, which `cancel` calls to interrupt the blocking I/O in this block."""
        with self._lock:
            self.check()
            self._aborts.append(abort)
        try:
            yield
        finally:
            with self._lock, contextlib.suppress(ValueError):
                self._aborts.remove(abort)
