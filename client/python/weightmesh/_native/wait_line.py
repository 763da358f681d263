"""Tells the user what the training is waiting for when a call of the C library takes long.

A script blocks in the library while it waits for other machines, as at its start or in a sync. It
would then seem to hang. The library calls back about once a second with a message, and this module
decides whether and how to show that. Waits that are usual on this network stay silent.
"""

from __future__ import annotations

import logging
import shutil
import sys

_log = logging.getLogger("weightmesh")

# A shorter wait is not reported.
_QUIET_SECONDS = 5.0
# Nor is one that takes less than this multiple of the usual sync, as is normal on a slow link.
_USUAL_FACTOR = 2.0
# "Usual" is a maximum of recent syncs, which decays by this factor with each one.
_USUAL_DECAY = 0.8
# Outside a terminal, the progress of one wait is logged at most this often.
_LOG_SECONDS = 60.0


class WaitLine:
    """A terminal gets one line that is rewritten in place. A log gets a line for each reason."""

    def __init__(self) -> None:
        self._usual_seconds = 0.0
        self._reason = ""  # the last one that was logged in this wait
        self._logged_at = 0.0
        self._is_on_screen = False

    def note_round(self, seconds: float) -> None:
        """Records how long a sync has waited."""
        self._usual_seconds = max(seconds, _USUAL_DECAY * self._usual_seconds)

    def show(self, message: str, seconds: float) -> None:
        """Shows the library's message after `seconds` of waiting. It may end with "[progress]"."""
        if seconds < max(_QUIET_SECONDS, _USUAL_FACTOR * self._usual_seconds):
            return
        reason, figures = message, ""  # `figures` is the progress, still with its "]"
        if message.endswith("]"):
            reason, _, figures = message.rpartition(" [")
        if figures and _goes_to_a_terminal():
            columns = shutil.get_terminal_size().columns
            line = f"weightmesh: {figures[:-1]}; {reason}"[: columns - 1]  # it must not wrap
            print(f"\r{line}\x1b[K", end="", file=sys.stderr, flush=True)
            self._is_on_screen = True
        elif reason != self._reason or (figures and seconds >= self._logged_at + _LOG_SECONDS):
            self.end()
            self._reason, self._logged_at = reason, seconds
            _log.warning("%s", message)

    def end(self) -> None:
        """The wait is over."""
        self._reason = ""
        if self._is_on_screen:
            self._is_on_screen = False
            print("\r\x1b[K", end="", file=sys.stderr, flush=True)


def _goes_to_a_terminal() -> bool:
    return sys.stderr is not None and sys.stderr.isatty() and _log.isEnabledFor(logging.WARNING)
