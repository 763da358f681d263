"""Interrupt: one Ctrl-C that waits for the end of a step, so that a checkpoint can come first.

It lives on the main thread. A step may hang, so a second thread repeats the signal once the wait
has been too long. Such a *reminder* also ends a sleep, a read or a wait of the library.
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
from typing import Iterator

_log = logging.getLogger("weightmesh")

_DELAY_SECONDS_MIN = 2.0
_DELAY_STEPS = 3  # the ranks of a group need two steps to agree on it
_REMINDER_SECONDS = 0.05
# A wrapper such as torchrun passes on a signal that the terminal has sent to both processes.
_ECHO_SECONDS, _TORCHRUN_ECHO_SECONDS = 0.2, 1.0
# An exception in these modules could leave half-changed weights, or half a checkpoint.
_CRITICAL_MODULES = "weightmesh._", "weightmesh.integrations._shared_folder"


def is_in_critical_section(frame: FrameType | None) -> bool:
    while frame is not None and not frame.f_globals.get("__name__", "").startswith(
        _CRITICAL_MODULES
    ):
        frame = frame.f_back
    return frame is not None


class Interrupt:
    def __init__(self) -> None:
        self.is_pending = False  # the script's handler has not run yet
        self.has_cut_step = False  # it has run before the checkpoint, which is still to be written
        self.is_saving = False
        self._lock = threading.RLock()
        self._came_at = self._due_at = math.inf
        self._is_reminded = False
        self._stepped_at: list[float] = []

    def note_step(self) -> None:
        self._stepped_at = [*self._stepped_at[-2:], time.monotonic()]
        self.has_cut_step = False

    def note_signal(self) -> bool:
        """Returns whether the user has pressed Ctrl-C a second time."""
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
        """The script is to get it as soon as it can."""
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
        with self._lock:
            self.is_pending, self.has_cut_step, self._came_at = False, has_cut_step, math.inf

    def _remind(self, came_at: float, main_thread: int) -> None:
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
