"""Implements `weightmesh run --start-over`, which begins anew instead of resuming old checkpoints.

The launcher gives the request a *name*, and passes it to the training scripts. A job starts over
only once for each name. That matters because a supervisor repeats the same command after a failure,
which must resume the new job and not discard it. So the name has to survive such a restart. Where
it comes from depends on the *token*, the secret that identifies a job:

- In a Slurm batch job, it is derived from the job's id.
- With a token file, it is kept in `TOKEN_FILE.start-over` until the job ends or the user interrupts
  it.
- With a token from elsewhere, it is derived from the token.
- Without a token every launch is a new job anyway, so it is random.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import signal
import zlib
from pathlib import Path

from .._base.job import FIRST_VARIABLE, JOB_START_OVER_VARIABLE, START_OVER_VARIABLE
from .._base.messages import say
from .arguments.request import Request
from .host.small_files import read_note, write_note


def variables(request: Request, is_first: bool) -> dict[str, str]:
    """The environment variables for the scripts. `is_first`: this machine opens the job.

    Only that machine has the name. The others learn its short hash when they join.
    """
    found = {FIRST_VARIABLE: str(int(is_first))}
    if is_first and request.starts_over:
        name = _name(request)
        found[START_OVER_VARIABLE] = name
        found[JOB_START_OVER_VARIABLE] = f"{zlib.crc32(name.encode()):08x}"
    return found


def conclude(request: Request, code: int) -> None:
    """Forgets the name if the exit `code` shows that the job has ended, or the user pressed Ctrl-C.

    If the same command would now discard an unfinished job, it tells the user how to resume.
    """
    if not request.starts_over or _is_batch(request):
        return
    would_start_over_again = request.token is None
    if request.token_file and code in (0, 128 + signal.SIGINT):
        with contextlib.suppress(OSError):
            _path(request.token_file).unlink()
            would_start_over_again = True
    if would_start_over_again and code:
        say("to resume this job, leave out --start-over")


def _is_batch(request: Request) -> bool:
    """Whether this is a task of srun, or runs in a Slurm job without a terminal."""
    return request.task is not None or ("SLURM_JOB_ID" in os.environ and not os.isatty(0))


def _path(token_file: str) -> Path:
    return Path(f"{token_file}.start-over")


def _name(request: Request) -> str:
    """The request's name, by the rules at the top of this file."""
    if _is_batch(request):  # a requeued Slurm job keeps its id, and numbers its steps anew
        parts = "SLURM_CLUSTER_NAME", "SLURM_JOB_ID", "SLURM_STEP_ID"
        command = zlib.crc32(os.fsencode(" ".join(request.command)))
        return ".".join(["slurm", *(os.environ.get(part, "") for part in parts), f"{command:x}"])
    name = secrets.token_hex(8)
    if request.token is None:
        return name
    if request.token_file:
        path, run_id = _path(request.token_file), request.token.run_id()
        if (earlier := read_note(path)).startswith(run_id):
            say(
                "this command has already started over and was interrupted, so it resumes that "
                f"job. To start over again, delete {path}"
            )
            return earlier
        with contextlib.suppress(OSError):  # the folder may be read-only
            name = f"{run_id}-{name}"  # the prefix shows to which token the file belongs
            write_note(path, name)
            return name
    say("--start-over works only once per token. To start over again, make a new token")
    return request.token.run_id()
