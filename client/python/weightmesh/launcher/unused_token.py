"""Keeps the token that a first machine has drawn, if its job could not begin.

The other machines still wait, and the user has copied their line. So the next start of the same
program in the same folder takes that token, once, instead of drawing another.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
import time
from pathlib import Path

from .command_line import Request
from .job_token import Token
from .join_files import read_private, write_private

_KEPT_SECONDS = 3600


def _path(request: Request) -> Path:
    place = repr((os.getuid(), os.getcwd(), request.port, request.command[0]))
    name = hashlib.sha256(place.encode()).hexdigest()[:16]
    return Path(tempfile.gettempdir(), f"weightmesh-token.{name}")


def keep(request: Request, token: Token) -> None:
    with contextlib.suppress(OSError):
        write_private(_path(request), f"{token.digits}\n")


def take(request: Request) -> Token | None:
    with contextlib.suppress(OSError, ValueError):
        path = _path(request)
        line, age = read_private(path), time.time() - path.stat().st_mtime
        path.unlink()
        if age < _KEPT_SECONDS:
            return Token(line, str(path))
    return None
