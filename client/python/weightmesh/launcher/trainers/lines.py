"""Merges the output of several processes into one stream, without mixing their lines.

`weightmesh run` uses it for the copies of a training script that share its terminal. This is the
pure logic, without a clock or I/O: relay.py feeds it and writes its results. A *source* is one of
the processes, and the *status* is the launcher's progress line below all other output.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

# A longer line is passed on in pieces, so that output without newlines cannot fill the memory.
LINE_BYTES_MAX = 1 << 20
_ERASE = b"\r\x1b[K"  # the terminal code that clears the present line
_LAUNCHER = -1  # the source number of the launcher's own messages


class Lines:
    """The lines of source k get prefixes[k]. The methods return the bytes to write.

    An unfinished line is held back, so that no other source writes into it. But a prompt or a
    progress bar is never finished, so release() lets one source at a time show its unfinished line,
    the *open line*. If another source then completes a line, the open line is ended first.
    """

    def __init__(self, prefixes: Sequence[bytes]) -> None:
        self._prefixes = prefixes
        self._held = [b""] * len(prefixes)  # each source's unfinished line, not written yet
        self._open: int | None = None  # the source whose unfinished line was written last
        # Sources whose open line we ended; their next newline is dropped.
        self._cut: set[int] = set()
        self._status = b""  # the status that is on the screen

    def held(self) -> dict[int, bytes]:
        """The unfinished lines, by their source."""
        return {source: text for source, text in enumerate(self._held) if text}

    def add(self, source: int, data: bytes) -> bytes:
        """Takes new output of a source, and returns what of it can be written now."""
        if source in self._cut:
            self._cut.remove(source)
            data = data[1:] if data.startswith(b"\n") else data
        if len(self._prefixes) == 1:  # no other source could write into its lines
            return self._emit(source, data)
        whole, newline, rest = (self._held[source] + data).rpartition(b"\n")
        done = self._emit(source, whole + newline)
        if self._open == source or len(rest) > LINE_BYTES_MAX:
            done += self._emit(source, rest)
            rest = b""
        elif (redrawn := rest.rfind(b"\r", 0, -1)) > 0:
            rest = rest[redrawn:]  # only the last state of a progress bar matters
        self._held[source] = rest
        return done

    def release(self, source: int) -> bytes:
        """Shows the source's held text as the open line, unless there is an open line already."""
        if self._open is not None:
            return b""
        held, self._held[source] = self._held[source], b""
        return self._emit(source, held)

    def end(self, source: int) -> bytes:
        """Flushes a source that has closed its stream."""
        held, self._held[source] = self._held[source], b""
        done = self._emit(source, held)
        is_shared = len(self._prefixes) > 1
        if self._open == source and is_shared:
            done += self._end_open_line()
        return done

    def say(self, line: bytes) -> bytes:
        """Takes a whole line of the launcher's own. It gets no prefix."""
        return self._emit(_LAUNCHER, line)

    def show_status(self, status: bytes) -> bytes:
        """Draws the status, which any other output erases. It is not drawn over an open line."""
        if self._open is not None or status == self._status:
            return b""
        self._status = status
        return _ERASE + status

    def forget_status(self) -> None:
        """Call it when another program has taken the terminal, so that its line is not erased."""
        self._status = b""

    def _emit(self, source: int, data: bytes) -> bytes:
        """Returns `data` with prefixes. It first erases the status and ends another's open line."""
        if not data:
            return b""
        before = self.show_status(b"")
        if self._open not in (None, source):
            before += self._end_open_line()
        if source != _LAUNCHER and (prefix := self._prefixes[source]):
            # Repeat the prefix after each newline or carriage return that more text follows.
            data = re.sub(rb"\n(?!\Z)|\r(?![\r\n]|\Z)", lambda end: end[0] + prefix, data)
            if self._open is None and not data.startswith(b"\r" + prefix):
                data = prefix + data
        self._open = None if data.endswith(b"\n") else source
        return before + data

    def _end_open_line(self) -> bytes:
        """Breaks off the open line, and returns the newline that does so."""
        assert self._open is not None
        self._cut.add(self._open)
        self._open = None
        return b"\n"
