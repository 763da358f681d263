"""Copies the training scripts' output to the launcher's stdout or stderr, on a thread of its own.

`weightmesh run` may start several processes, the *sources*, whose lines must not cut into each
other or into its progress line. So each source writes to a pipe or a pseudo-terminal of its own,
and a Relay reads them all. This module does the I/O, and lines.py decides how the output is merged.

The owner calls `open` for each process that it starts, `say` and `show_status` at any time, and
`finish` at the end. The methods of `_lines` return the bytes to write. It holds back a source's
unfinished line, so that no other source writes into it. held() lists those, and release() shows
one.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import select
import struct
import termios
import threading
import time
from collections.abc import Collection, Sequence

from .lines import Lines

_READ_BYTES = 1 << 16  # the default capacity of a pipe on Linux
_TICK_SECONDS = 0.1  # the polling interval while a line is unfinished
# A line that stays unfinished for this long is a prompt or a progress bar.
_PROMPT_SECONDS = 0.3
_WINDOW_SIZE = struct.Struct("4H")  # rows, columns, and two sizes in pixels
# So many reads drain any pipe's buffer. The limit keeps a chatty source from blocking us forever.
_CATCH_UP_READS_MAX = 32
_OUTPUT_FLAGS = 1  # the index in termios.tcgetattr


class Relay:
    """Source k's lines reach the descriptor `target` behind prefixes[k].

    If `target` is a terminal, each source is a pseudo-terminal, so that programs keep their colours
    and their line buffering. An unfinished line shows only if it is a progress bar, or its source
    is in `interactive`.

    Methods may be called on any thread.
    """

    def __init__(
        self, target: int, prefixes: Sequence[bytes], interactive: Collection[int]
    ) -> None:
        self._target = target
        self._is_terminal = os.isatty(target)
        self._interactive = interactive
        self._lines = Lines(prefixes)
        self._indent = max(map(len, prefixes))
        self._lock = threading.Lock()  # guards all that follows, and the writes to `target`
        self._readers: dict[int, int] = {}  # the source of each descriptor
        self._held_since: dict[int, float] = {}  # when each source's unfinished line was first seen
        self._is_broken = False  # writing to `target` has failed for good
        self._is_ending = False
        # A byte written to `_waker` ends the thread's poll, which includes `_woken`.
        self._woken, self._waker = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def open(self, source: int) -> int:
        """The descriptor to which a new process of `source` writes. The caller closes it."""
        reader, writer = self._open_terminal() or os.pipe()
        os.set_blocking(reader, False)
        with self._lock:
            self._readers[reader] = source
        self._wake()
        return writer

    def say(self, line: bytes) -> None:
        """Writes a line of the launcher, after all that the sources have written so far."""
        with self._lock:
            self._catch_up()
            self._write(self._lines.say(line))
        self._wake()

    def show_status(self, status: bytes | None) -> None:
        """Draws the progress line, or forgets it for None. It never waits for a paused terminal."""
        if not self._lock.acquire(blocking=False):
            return
        try:
            if status is None:
                self._lines.forget_status()
            elif _await(select.POLLOUT, [self._target], 0):
                self._write(self._lines.show_status(status))
        finally:
            self._lock.release()

    def copy_window_size(self) -> None:
        """Passes the real terminal's size on to all pseudo-terminals."""
        if self._is_terminal:
            for reader in tuple(self._readers):
                self._copy_window_size(reader)

    def finish(self, seconds: float) -> bool:
        """Flushes all output. Returns False if a slow reader makes that take over `seconds`."""
        self._is_ending = True
        self._wake()
        self._thread.join(seconds)
        return not self._thread.is_alive()

    def _wake(self) -> None:
        with contextlib.suppress(BlockingIOError):
            os.write(self._waker, b"x")

    def _open_terminal(self) -> tuple[int, int] | None:
        """Opens a pseudo-terminal. None if the target is no terminal, or a container forbids it."""
        if not self._is_terminal:
            return None
        try:
            reader, writer = os.openpty()
        except OSError:
            return None
        attributes = termios.tcgetattr(writer)
        attributes[_OUTPUT_FLAGS] &= ~termios.OPOST  # the real terminal translates line ends
        termios.tcsetattr(writer, termios.TCSANOW, attributes)
        self._copy_window_size(reader)
        return reader, writer

    def _copy_window_size(self, reader: int) -> None:
        with contextlib.suppress(OSError):
            size = fcntl.ioctl(self._target, termios.TIOCGWINSZ, bytes(_WINDOW_SIZE.size))
            rows, columns, *pixels = _WINDOW_SIZE.unpack(size)
            # A progress bar fills its line, so leave room for the prefix.
            if columns > self._indent:
                columns -= self._indent
            fcntl.ioctl(reader, termios.TIOCSWINSZ, _WINDOW_SIZE.pack(rows, columns, *pixels))

    def _run(self) -> None:
        """The thread: copies output as it arrives, and flushes everything after finish()."""
        seconds: float | None = None
        while not self._is_ending:
            ready = _await(select.POLLIN, (self._woken, *self._readers), seconds)
            if self._woken in ready:
                os.read(self._woken, _READ_BYTES)
            with self._lock:
                for reader in ready:
                    self._copy(reader)
                self._release_prompts()
                seconds = _TICK_SECONDS if self._lines.held() else None
        with self._lock:
            self._catch_up()
            for reader in tuple(self._readers):
                self._close(reader)
            # An empty status erases the progress line.
            self._write(self._lines.show_status(b""))

    def _catch_up(self) -> None:
        """Copies all output that is waiting. The caller holds the lock."""
        for reader in tuple(self._readers):
            for _ in range(_CATCH_UP_READS_MAX):
                if not self._copy(reader):
                    break

    def _copy(self, reader: int) -> bool:
        """Copies one chunk from this descriptor. Returns whether there may be more."""
        if reader not in self._readers:
            return False
        try:
            data = os.read(reader, _READ_BYTES)
        except BlockingIOError:
            return False
        except OSError:  # the end of a pseudo-terminal
            data = b""
        source = self._readers[reader]
        if b"\n" in data:
            self._held_since.pop(source, None)
        self._write(self._lines.add(source, data))
        # If the target is broken, close our end, so the source gets an error as without the relay.
        if not data or self._is_broken:
            self._close(reader)
        return reader in self._readers

    def _close(self, reader: int) -> None:
        self._write(self._lines.end(self._readers.pop(reader)))
        os.close(reader)

    def _release_prompts(self) -> None:
        """Shows the unfinished lines that look like a prompt or a progress bar."""
        now = time.monotonic()
        for source, text in self._lines.held().items():
            is_late = now > self._held_since.setdefault(source, now) + _PROMPT_SECONDS
            if is_late and (source in self._interactive or b"\r" in text):
                self._write(self._lines.release(source))

    def _write(self, data: bytes) -> None:
        """Writes all of `data` to the target. After an error the rest of it is dropped."""
        while data and not self._is_broken:
            try:
                data = data[os.write(self._target, data) :]
            except BlockingIOError:
                _await(select.POLLOUT, [self._target], _TICK_SECONDS)
            except OSError as error:  # a full disk may have room again later
                self._is_broken = error.errno not in (errno.ENOSPC, errno.EDQUOT)
                return


def _await(event: int, descriptors: Collection[int], seconds: float | None) -> list[int]:
    """Polls the descriptors for `event`, and returns those that are ready."""
    poll = select.poll()
    for each in descriptors:
        poll.register(each, event)
    return [each for each, _ in poll.poll(None if seconds is None else 1000 * seconds)]
