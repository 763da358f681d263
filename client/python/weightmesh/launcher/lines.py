"""Lines: merges the output of several trainers into one stream. It has no clock and no I/O."""

from __future__ import annotations

import re
from typing import Sequence

# A longer line is passed on in pieces.
LINE_BYTES_MAX = 1 << 20
_ERASE = b"\r\x1b[K"
_LAUNCHER = -1


class Lines:
    """Source k's lines begin with prefixes[k]. Each method returns the bytes to write.

    An unfinished line is held back, so that no other source writes into it. A prompt or a progress
    bar is never finished, so release() lets one source at a time have the *open line*. If another
    source then completes a line, the open line is ended first.
    """

    def __init__(self, prefixes: Sequence[bytes]) -> None:
        self._prefixes = prefixes
        self._held = [b""] * len(prefixes)
        self._open: int | None = None  # the source whose unfinished line was written last
        self._cut: set[int] = set()  # sources whose open line was ended for them
        self._status = b""  # what stands below the output

    def held(self) -> dict[int, bytes]:
        """The unfinished lines, by their source."""
        return {source: text for source, text in enumerate(self._held) if text}

    def add(self, source: int, data: bytes) -> bytes:
        if source in self._cut:
            self._cut.remove(source)
            data = data[1:] if data.startswith(b"\n") else data
        if len(self._prefixes) == 1:
            return self._emit(source, data)
        whole, end, rest = (self._held[source] + data).rpartition(b"\n")
        done = self._emit(source, whole + end)
        if self._open == source or len(rest) > LINE_BYTES_MAX:
            done, rest = done + self._emit(source, rest), b""
        elif (redrawn := rest.rfind(b"\r", 0, -1)) > 0:
            rest = rest[redrawn:]  # only the last state of a progress bar matters
        self._held[source] = rest
        return done

    def release(self, source: int) -> bytes:
        """Makes the held text the open line, unless another source has that."""
        if self._open is not None:
            return b""
        held, self._held[source] = self._held[source], b""
        return self._emit(source, held)

    def end(self, source: int) -> bytes:
        """The source writes no more."""
        held, self._held[source] = self._held[source], b""
        done = self._emit(source, held)
        is_shared = len(self._prefixes) > 1
        return done + self._end_open_line() if self._open == source and is_shared else done

    def say(self, line: bytes) -> bytes:
        """A whole line of the launcher."""
        return self._emit(_LAUNCHER, line)

    def show_status(self, status: bytes) -> bytes:
        """Draws a line that all output erases. It yields to an open line."""
        if self._open is not None or status == self._status:
            return b""
        self._status = status
        return _ERASE + status

    def forget_status(self) -> None:
        """Another program has taken the terminal, and the line is no longer ours to erase."""
        self._status = b""

    def _emit(self, source: int, data: bytes) -> bytes:
        if not data:
            return b""
        before = self.show_status(b"")
        if self._open not in (None, source):
            before += self._end_open_line()
        if source != _LAUNCHER and (prefix := self._prefixes[source]):
            data = re.sub(rb"\n(?!\Z)|\r(?![\r\n]|\Z)", lambda end: end[0] + prefix, data)
            if self._open is None and not data.startswith(b"\r" + prefix):
                data = prefix + data
        self._open = None if data.endswith(b"\n") else source
        return before + data

    def _end_open_line(self) -> bytes:
        assert self._open is not None
        self._cut.add(self._open)
        self._open = None
        return b"\n"
