"""Saves a generated token if the first machine fails before training has begun.

The *token* is the secret that all machines of a job share. If the user gives none, the first
machine's `weightmesh run` generates one, and prints a join command with it.

After such a failure the user has already copied that command to the other machines, which are still
waiting. So the next start of the same program in the same folder reuses the token, once.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
import time
from pathlib import Path

from .arguments.job_token import Token
from .arguments.request import Request
from .host.small_files import read_private, write_private

# Long enough to fix a mistake in the script. Later, the other machines have given up anyway.
_KEPT_SECONDS = 3600


def _path(request: Request) -> Path:
    """The token's file. Its name depends on the user, the folder, the port and the program."""
    place = repr((os.getuid(), os.getcwd(), request.port, request.command[0]))
    name = hashlib.sha256(place.encode()).hexdigest()[:16]
    return Path(tempfile.gettempdir(), f"weightmesh-token.{name}")


def keep(request: Request, token: Token) -> None:
    """Saves the token in a file that only the user can read. A failure is ignored."""
    with contextlib.suppress(OSError):
        write_private(_path(request), f"{token.digits}\n")


def take(request: Request) -> Token | None:
    """Returns and deletes the saved token, if there is a recent one."""
    with contextlib.suppress(OSError, ValueError):
        path = _path(request)
        line, age = read_private(path), time.time() - path.stat().st_mtime
        path.unlink()
        if age < _KEPT_SECONDS:
            return Token(line, str(path))
    return None
