"""Keeps the first machine from restarting a training job that has finished while it was away.

The *first* machine is the one whose `weightmesh run` opens a job; the others join it. The *token*
is the secret that identifies the job. If the first machine crashes, and a supervisor starts it
again with the same token after the others have finished, it would begin a new job, and overwrite
the finished model.

So a launcher that knows of such an end writes the marker `TOKEN_FILE.ended`. The next launch finds
it, and exits with "job is over" instead of training.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

from .job_token import Token
from .messages import JOB_IS_OVER, Stop


def _path(token_file: str) -> Path:
    return Path(f"{token_file}.ended")


def note_end(token_file: str, token: Token) -> None:
    """Writes the marker. It holds the job's public name, so a new token is not affected."""
    with contextlib.suppress(OSError):  # the folder may be read-only
        _path(token_file).write_text(token.run_id())


def raise_if_ended(token_file: str, token: Token) -> None:
    """If this token's job has a marker, removes it and raises Stop."""
    with contextlib.suppress(OSError, UnicodeError):
        if _path(token_file).read_text() == token.run_id():
            _path(token_file).unlink()
            raise Stop(
                "the job has ended, and this machine has missed its end or failed at it. So no "
                "trainer is started. The next start of this line begins a new job",
                JOB_IS_OVER,
            )
