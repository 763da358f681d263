"""Cancellation: lets a last write end an earlier one, which runs on another thread."""

from __future__ import annotations

import contextlib
import threading
from typing import Callable, Iterator


class Cancelled(Exception):
    """The write has changed nothing."""


class Cancellation:
    """A write is either cancelled or committed, so a cancelled one never replaces a later file."""

    def __init__(self, is_possible: bool = False) -> None:
        self.is_possible = is_possible
        self._is_cancelled = False
        self._lock = threading.Lock()
        self._aborts: list[Callable[[], None]] = []

    def cancel(self) -> bool:
        """Returns False if it is too late."""
        with self._lock:
            self._is_cancelled = self.is_possible
            while self._is_cancelled and self._aborts:
                self._aborts.pop()()
        return self._is_cancelled

    def check(self) -> None:
        if self._is_cancelled:
            raise Cancelled

    def commit(self) -> None:
        """Raises Cancelled, or else makes sure that the write may finish."""
        with self._lock:
            self.check()
            self.is_possible = False

    @contextlib.contextmanager
    def aborted_by(self, abort: Callable[[], None]) -> Iterator[None]:
        """If the write is cancelled within this block, the other thread calls abort()."""
        with self._lock:
            self.check()
            self._aborts.append(abort)
        try:
            yield
        finally:
            with self._lock, contextlib.suppress(ValueError):
                self._aborts.remove(abort)
