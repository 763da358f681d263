"""A file beside the token's file. It marks a job that has ended without its first machine.

Otherwise that machine, started again, would begin a new job and overwrite the finished model.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from .job_token import Token
from .messages import JOB_IS_OVER, Stop


def _path(token_file: str) -> Path:
    return Path(f"{token_file}.ended")


def note_end(token_file: str, token: Token) -> None:
    with contextlib.suppress(OSError):  # the folder may be read-only
        _path(token_file).write_text(token.run_id())


def raise_if_ended(token_file: str, token: Token) -> None:
    """Raises Stop, once, if the job of this token has left such a file."""
    with contextlib.suppress(OSError, UnicodeError):
        if _path(token_file).read_text() == token.run_id():
            _path(token_file).unlink()
            raise Stop(
                "the job has ended, and this machine has missed its end or failed at it. So no "
                "trainer is started. The next start of this line begins a new job",
                JOB_IS_OVER,
            )
