"""Reads and writes the launcher's small files in folders where other users may write, too.

Their names can be guessed, and they may lie in /tmp or in a shared scratch folder. So a write never
goes into a file or through a link that is already there, and a read checks who owns the file.

- A *private* file holds a token. Only its owner can read it.
- A *note* lies beside the user's token file, and holds no secret. Another machine may read it under
  another user id.
"""

from __future__ import annotations

import contextlib
import os
import stat
from pathlib import Path

_BYTES_MAX = 1 << 16  # far more than any of these files holds


def write_private(path: Path, text: str) -> None:
    """Replaces `path` by a new file that only the user can read."""
    _write_new(path, text, 0o600)


def read_private(path: Path) -> str:
    """The file's first line. Empty if it is missing, incomplete, or owned by another user."""
    line, newline, _ = _read(path, must_be_own=True).partition("\n")
    return line + newline if newline else ""


def write_note(path: Path, text: str) -> None:
    _write_new(path, text, 0o666)


def read_note(path: Path) -> str:
    """The note's text. Empty if it is missing, or if a stranger may have written it.

    Whoever can write in an ordinary folder can also replace the token file there, and so is no
    stranger. That is not so in a folder with the sticky bit, such as /tmp.
    """
    with contextlib.suppress(OSError):
        return _read(path, must_be_own=bool(path.parent.stat().st_mode & stat.S_ISVTX))
    return ""


def _write_new(path: Path, text: str, mode: int) -> None:
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, mode), "w") as file:
        file.write(text)


def _read(path: Path, must_be_own: bool) -> str:
    flags = os.O_RDONLY | os.O_NOFOLLOW | os.O_NONBLOCK  # a named pipe would block
    with contextlib.suppress(OSError), open(os.open(path, flags), errors="replace") as file:
        about = os.fstat(file.fileno())
        if stat.S_ISREG(about.st_mode) and (about.st_uid == os.getuid() or not must_be_own):
            return file.read(_BYTES_MAX)
    return ""
