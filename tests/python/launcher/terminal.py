"""Terminal: gives a launch a pseudo-terminal, and renders what a user would see on it.

The launcher redraws a status line when it writes to a terminal. Tests use this class to check what
remains on the screen, and to type keys such as Ctrl-C.
"""

import contextlib
import fcntl
import os
import re
import struct
import subprocess
import termios

from launcher.launches import eventually


def screen_of(text):
    """Returns the lines that stay visible. It knows CR, LF and "erase to the end of line"."""
    lines, column = [""], 0
    for piece in re.findall("\x1b\\[K|.|\n", text):
        if piece == "\n":
            lines.append("")
        elif piece == "\r":
            column = 0
        elif piece == "\x1b[K":
            lines[-1] = lines[-1][:column]
        else:
            lines[-1] = lines[-1][:column].ljust(column) + piece + lines[-1][column + 1 :]
            column += 1
    return lines


class Terminal(contextlib.AbstractContextManager):
    def __init__(self):
        self._outer, self._inner = os.openpty()
        os.set_blocking(self._outer, False)
        self._written = b""
        self.resize(200)

    def __exit__(self, *unused):
        os.close(self._outer)
        os.close(self._inner)

    def spawn(self, command, **options):
        """Starts the command, with this as its controlling terminal."""
        options.update(dict.fromkeys(("stdin", "stdout", "stderr"), self._inner))
        return subprocess.Popen(["setsid", "--ctty", *command], **options)

    def resize(self, columns):
        fcntl.ioctl(self._outer, termios.TIOCSWINSZ, struct.pack("4H", 24, columns, 0, 0))

    def type(self, text):
        os.write(self._outer, text.encode())

    def written(self):
        with contextlib.suppress(BlockingIOError):
            while True:
                self._written += os.read(self._outer, 1 << 16)
        return self._written.decode()

    def screen(self):
        return "\n".join(screen_of(self.written()))

    def shows(self, pattern):
        """Waits until the screen has the pattern."""
        return eventually(lambda: re.search(pattern, self.screen(), re.MULTILINE), self.screen)
