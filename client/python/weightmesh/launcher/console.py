"""Console: where the output of this machine's trainers goes, and the progress line below it."""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Iterator

from . import messages
from .children import is_in_background
from .relay import Relay

RAW_VARIABLE = "WEIGHTMESH_RAW_OUTPUT"
_STDIN, _STDOUT, _STDERR = range(3)
_USUAL_COLUMNS = 80


class Console:
    """For `count` trainers, each of which is a `noun`.

    A stream goes through a Relay if several trainers share it, or if it has the progress line.
    Otherwise the trainers inherit it.
    """

    def __init__(self, count: int, noun: str) -> None:
        self._relays: dict[int, Relay] = {}
        is_raw = os.environ.get(RAW_VARIABLE, "") not in ("", "0")
        is_raw |= None in (sys.stdout, sys.stderr)  # a closed stream's number is in other use
        self.shows_progress = not is_raw and os.isatty(_STDERR) and os.getenv("TERM") != "dumb"
        if is_raw:
            return
        if count > 1 or self.shows_progress:
            self._relays[_STDERR] = _make_relay(_STDERR, count, noun)
            messages.redirect(self._relays[_STDERR].say)
        if self._relays and os.path.sameopenfile(_STDOUT, _STDERR):
            self._relays[_STDOUT] = self._relays[_STDERR]
        elif count > 1:
            self._relays[_STDOUT] = _make_relay(_STDOUT, count, noun)

    @contextlib.contextmanager
    def streams(self, trainer: int) -> Iterator[tuple[int | None, int | None]]:
        """The standard output and error for a process that starts in this block."""
        opened: dict[Relay | None, int] = {}
        try:
            for relay in set(self._relays.values()):
                opened[relay] = relay.open(trainer)
            yield opened.get(self._relays.get(_STDOUT)), opened.get(self._relays.get(_STDERR))
        finally:
            for descriptor in opened.values():
                os.close(descriptor)

    def show_progress(self, text: str) -> None:
        """An empty text removes the line."""
        if not self.shows_progress:
            return
        columns = _USUAL_COLUMNS
        with contextlib.suppress(OSError):
            columns = os.get_terminal_size(_STDERR).columns or columns
        # The parent is the process that the user's shell has started.
        line = None if is_in_background(os.getppid()) else text[: columns - 1].encode()
        self._relays[_STDERR].show_status(line)

    def follow_window(self) -> None:
        for relay in self._relays.values():
            relay.copy_window_size()

    def finish(self, seconds: float) -> bool:
        """As in Relay. The trainers must have ended."""
        return all(relay.finish(seconds) for relay in self._relays.values())


def _make_relay(target: int, count: int, noun: str) -> Relay:
    if not os.isatty(target):
        # Only the first trainer can read an answer to its prompt.
        return Relay(target, [b""] * count, interactive=[0] * os.isatty(_STDIN))
    names = [f"[{noun} {k:{len(str(count - 1))}}] ".encode() for k in range(count)]
    return Relay(target, names if count > 1 else [b""], interactive=range(count))
