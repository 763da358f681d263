"""Defers Ctrl-C to the end of the training step, so that a checkpoint can be written first.

The state lives on the main thread; signals.py drives it. A step may hang, so the wait is limited: a
helper thread then sends SIGINT again. This *reminder* also wakes the main thread from a sleep, a
read or a wait in the C library. A second Ctrl-C by the user takes effect at once.
"""

from __future__ import annotations

import _thread
import contextlib
import logging
import math
import os
import signal
import threading
import time
from types import FrameType
from collections.abc import Iterator

_log = logging.getLogger("weightmesh")

# Ctrl-C is deferred for at least this long, because short steps vary a lot.
_DELAY_SECONDS_MIN = 2.0
# Ctrl-C is deferred for this many step times, because the ranks of a group need two steps to agree
# on it.
_DELAY_STEPS = 3
_REMINDER_SECONDS = 0.05  # how often the helper thread checks, and repeats the signal
# A second SIGINT within this time is not a second Ctrl-C. The terminal signals all processes, and a
# wrapper such as torchrun then forwards the same signal again.
_ECHO_SECONDS, _TORCHRUN_ECHO_SECONDS = 0.2, 1.0
# Prefixes of module names. An exception there could leave half-changed weights, or half a file.
_CRITICAL_MODULES = "weightmesh._", "weightmesh.integrations._shared_folder"


def is_in_critical_section(frame: FrameType | None) -> bool:
    """Whether any frame on the stack belongs to a module that must not be interrupted."""
    while frame is not None:
        if frame.f_globals.get("__name__", "").startswith(_CRITICAL_MODULES):
            return True
        frame = frame.f_back
    return False


class Interrupt:
    """The state of one deferred Ctrl-C."""

    def __init__(self) -> None:
        self.is_pending = False  # Ctrl-C has come, and the script's handler has not run yet
        self.has_cut_step = False  # the handler ran in mid-step, so the checkpoint is still due
        self.is_saving = False  # a checkpoint is being written, so the deferral does not expire
        self._lock = threading.RLock()
        self._came_at = self._due_at = math.inf  # when Ctrl-C came, and when its deferral ends
        self._is_reminded = False  # the next SIGINT is our own reminder
        self._stepped_at: list[float] = []

    def note_step(self) -> None:
        """Records the end of a step. The last three give the step time."""
        self._stepped_at = [*self._stepped_at[-2:], time.monotonic()]
        self.has_cut_step = False

    def note_signal(self) -> bool:
        """Records a SIGINT. Returns whether the user has pressed Ctrl-C a second time."""
        now = time.monotonic()
        if self._is_reminded:
            self._is_reminded = False
            return False
        if self.is_pending:
            has_torchrun = "TORCHELASTIC_RUN_ID" in os.environ
            return now > self._came_at + (_TORCHRUN_ECHO_SECONDS if has_torchrun else _ECHO_SECONDS)
        times = self._stepped_at
        step = min((late - early for early, late in zip(times, times[1:])), default=0)
        self.is_pending, self._came_at = True, now
        self._due_at = now + max(_DELAY_SECONDS_MIN, _DELAY_STEPS * step)
        # The module `threading` takes locks, which the interrupted code may hold.
        with contextlib.suppress(RuntimeError):  # Python is ending
            _thread.start_new_thread(self._remind, (now, threading.get_ident()))
        return False

    def is_overdue(self) -> bool:
        return time.monotonic() >= self._due_at and not self.is_saving

    def hurry(self) -> None:
        """Ends the deferral early, so that the next reminder delivers Ctrl-C to the script."""
        self._due_at = time.monotonic() + _REMINDER_SECONDS

    @contextlib.contextmanager
    def saving(self) -> Iterator[None]:
        """Only a second Ctrl-C interrupts this block."""
        was_saving, self.is_saving = self.is_saving, True
        try:
            yield
        finally:
            self.is_saving = was_saving

    def end(self, has_cut_step: bool = False) -> None:
        """Clears the pending Ctrl-C, because the script's handler is about to run."""
        with self._lock:
            self.is_pending, self.has_cut_step, self._came_at = False, has_cut_step, math.inf

    def _remind(self, came_at: float, main_thread: int) -> None:
        """The helper thread. It ends when the Ctrl-C of `came_at` is no longer pending."""
        has_logged = False
        while self._came_at == came_at:
            time.sleep(_REMINDER_SECONDS)
            with self._lock:
                if self._came_at != came_at:
                    return
                if self.is_overdue() and not self._is_reminded:
                    self._is_reminded = True
                    signal.pthread_kill(main_thread, signal.SIGINT)
            if not has_logged and time.monotonic() > came_at + _DELAY_SECONDS_MIN / 2:
                has_logged = True
                _log.warning("Ctrl-C: this replica saves first. Press it again to end at once")
