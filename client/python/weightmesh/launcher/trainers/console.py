"""Routes the output of this machine's trainers, and shows the progress line below it.

`weightmesh run` starts one or more *trainers*, the processes that run the user's script. If they
all wrote to the terminal directly, they would cut into each other's lines and into the progress
line. So stdout and stderr are each handled in one of two ways:

- If several trainers share the stream, or it carries the progress line, their output passes through
  a Relay, which keeps lines whole and labels them on a terminal.
- Otherwise the trainer inherits the stream.
"""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

from ..._base import messages
from ..._base.children import is_in_background
from .relay import Relay

RAW_VARIABLE = "WEIGHTMESH_RAW_OUTPUT"  # 1: trainers always inherit the streams
_STDIN, _STDOUT, _STDERR = range(3)
_USUAL_COLUMNS = 80  # if the terminal does not report its width


class Console:
    """The output of `count` trainers. `noun` labels their lines, as in "[replica 0]"."""

    def __init__(self, count: int, noun: str) -> None:
        # By descriptor. A stream without an entry is inherited.
        self._relays: dict[int, Relay] = {}
        wants_raw = os.environ.get(RAW_VARIABLE, "") not in ("", "0")
        has_closed_stream = None in (sys.stdout, sys.stderr)  # its descriptor may be reused
        is_raw = wants_raw or has_closed_stream
        self.shows_progress = not is_raw and os.isatty(_STDERR) and os.getenv("TERM") != "dumb"
        if is_raw:
            return
        if count > 1 or self.shows_progress:
            self._relays[_STDERR] = _make_relay(_STDERR, count, noun)
            messages.redirect(self._relays[_STDERR].say)
        if self._relays and os.path.sameopenfile(_STDOUT, _STDERR):
            # Both streams go to one file, so one relay must keep their lines apart.
            self._relays[_STDOUT] = self._relays[_STDERR]
        elif count > 1:
            self._relays[_STDOUT] = _make_relay(_STDOUT, count, noun)

    @contextlib.contextmanager
    def streams(self, trainer: int) -> Iterator[tuple[int | None, int | None]]:
        """Yields Popen's stdout and stderr for a trainer that starts in this block."""
        opened: dict[Relay | None, int] = {}
        try:
            for relay in set(self._relays.values()):
                opened[relay] = relay.open(trainer)
            yield opened.get(self._relays.get(_STDOUT)), opened.get(self._relays.get(_STDERR))
        finally:
            for descriptor in opened.values():
                os.close(descriptor)

    def show_progress(self, text: str) -> None:
        """Redraws the progress line. An empty text removes it."""
        if not self.shows_progress:
            return
        columns = _USUAL_COLUMNS
        with contextlib.suppress(OSError):
            columns = os.get_terminal_size(_STDERR).columns or columns
        # Our parent is the process that the shell started (guard.py), so it has the terminal.
        line = None if is_in_background(os.getppid()) else text[: columns - 1].encode()
        self._relays[_STDERR].show_status(line)

    def follow_window(self) -> None:
        """Passes a new terminal size on to the trainers."""
        for relay in self._relays.values():
            relay.copy_window_size()

    def finish(self, seconds: float) -> bool:
        """Flushes the ended trainers' output. Returns False if that needs more than `seconds`."""
        return all(relay.finish(seconds) for relay in self._relays.values())


def _make_relay(target: int, count: int, noun: str) -> Relay:
    """A relay to `target`. It labels lines only on a terminal, and if `count` > 1."""
    if not os.isatty(target):
        # Only the first trainer has stdin, so only its prompts can be answered.
        return Relay(target, [b""] * count, interactive=[0] if os.isatty(_STDIN) else [])
    width = len(str(count - 1))
    names = [f"[{noun} {k:{width}}] ".encode() for k in range(count)]
    return Relay(target, names if count > 1 else [b""], interactive=range(count))
