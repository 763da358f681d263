"""Runs a trainer's checkpoint writes one at a time, in the foreground or on a thread.

It keeps the result of the last write, and reports it to the daemon. That is how `weightmesh status`
shows it, and how `weightmesh checkpoint` and `weightmesh stop` learn that their request is done.
Each such request of an operator has a number, its *ticket*.

The owner calls `cancel` or `wait`, and then `start`. It polls `is_running` in each step, which also
collects the result of a background write. A Cancellation is shared with the writing thread. Its
cancel() returns False once that thread has begun to replace the file.
"""

from __future__ import annotations

import logging
import threading
from time import monotonic, perf_counter
from typing import Callable, Optional, Protocol

from .._base.secrets import without_url_secrets
from .._native.replica import Request
from .._storage.cancellation import Cancellation
from .._storage.entries import Saved
from .signals import is_main_thread

_log = logging.getLogger("weightmesh")

# A cancelled write gets this long to remove its temporary file. Otherwise a later write does that.
_CLEAN_UP_SECONDS = 1.0

Save = Callable[[Cancellation], Optional[Saved]]  # None on a rank that writes nothing


class Operator(Protocol):
    """The trainer's channel for operators' requests: see include/weightmesh/steering.h."""

    def poll_request(self) -> Request:
        """The open request to save or stop. Its `ticket` is 0 if there is none."""

    def report_checkpoint(
        self, ticket: int, step: int, path: str, error: str | None = None
    ) -> None:
        """Reports the result of a write, which answers the request `ticket` unless that is 0."""


class _Write:
    """One write, and its result once `run` has returned."""

    def __init__(self, ticket: int | None, may_be_cancelled: bool) -> None:
        self.ticket, self.cancellation = ticket, Cancellation(may_be_cancelled)
        self.thread: threading.Thread | None = None
        self.saved: Saved | None = None
        self.error: Exception | None = None
        self.seconds = 0.0

    def run(self, save: Save) -> None:
        began = perf_counter()
        try:
            self.saved = save(self.cancellation)
        except Exception as error:  # each framework and store has its own kinds
            # The traceback would keep the copy of the model.
            error.__cause__ = error.__context__ = None
            self.error = error.with_traceback(None)
        self.seconds = perf_counter() - began


class Writes:
    """Only the training thread uses this object. Its public attributes describe the last write."""

    def __init__(self, operator: Operator, logs_errors: bool) -> None:
        self._operator, self._logs_errors = operator, logs_errors
        self._running: _Write | None = None
        self._began_at = monotonic()
        self.saved: Saved | None = None
        self.error: Exception | None = None
        self.is_incomplete = False  # it has failed, or was cancelled or interrupted
        self.seconds = 0.0

    def age(self) -> float:
        """The seconds since the last write began."""
        return max(monotonic() - self._began_at, 0)

    def is_running(self) -> bool:
        """Whether a background write is running. If one has ended, this reports its result."""
        write = self._running
        if write is not None and not (write.thread and write.thread.is_alive()):
            self._running = None
            self._report(write)
        return self._running is not None

    def start(self, save: Save, ticket: int | None, in_background: bool = False) -> None:
        """Runs `save`. No other write may be running.

        The result answers the operator's request `ticket`. None stands for whichever request is
        open when the write ends.
        """
        assert self._running is None
        write = _Write(ticket, in_background)
        # The write counts as incomplete until it runs on its thread, or has succeeded here.
        self._began_at, self.is_incomplete = monotonic(), True
        if in_background:
            # On the main thread an atexit handler waits for the write, so a daemon thread suffices.
            # A cancelled write then does not delay the exit.
            thread = threading.Thread(target=write.run, args=[save], daemon=is_main_thread())
            try:
                thread.start()
            except RuntimeError:  # Python may start no thread during its exit
                write.cancellation.is_possible = False
            else:
                write.thread = thread
                self._running = write
                self.is_incomplete = False
                return
        write.run(save)
        self._report(write)

    def note(self, saved: Saved | None, age: float = 0, seconds: float = 0) -> None:
        """Records that the checkpoint is up to date without a write of ours.

        If another replica has written it, `saved` is its result, which is `age` seconds old and
        took `seconds` to write.
        """
        self._began_at = monotonic() - age
        self.seconds = seconds or self.seconds
        self.saved = saved or self.saved
        self.error = None
        self.is_incomplete = False
        if saved is not None:
            self._operator.report_checkpoint(0, *saved)

    def wait(self) -> None:
        if self._running is not None and self._running.thread is not None:
            self._running.thread.join()
        self.is_running()

    def cancel(self) -> None:
        """Cancels a background write, or waits for it if it is too late to cancel."""
        write = self._running if self.is_running() else None
        if write is not None and write.thread is not None and write.cancellation.cancel():
            self._running, self.is_incomplete = None, True
            write.thread.join(_CLEAN_UP_SECONDS)
        self.wait()

    def _report(self, write: _Write) -> None:
        """Records the result of a finished write, tells the daemon, and logs a new error."""
        is_new_error = str(write.error) != str(self.error)
        self.saved = write.saved or self.saved
        self.error, self.seconds = write.error, write.seconds
        self.is_incomplete = write.error is not None
        ticket = self._operator.poll_request().ticket if write.ticket is None else write.ticket
        if write.error is not None:
            # A MemoryError has no text.
            cause = without_url_secrets(str(write.error)) or "no memory"
            self._operator.report_checkpoint(ticket, 0, "", cause)
            if is_new_error and self._logs_errors:
                _log.error("the checkpoint lags behind the training: %s", cause)
        elif write.saved is not None:
            self._operator.report_checkpoint(ticket, *write.saved)
