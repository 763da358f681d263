"""The messages, errors and exit codes of the `weightmesh` command.

Messages go to stderr, because stdout belongs to the user's training script. Each begins with the
name of its speaker, so that the user can tell it from the script's own output.
"""

from __future__ import annotations

import contextlib
import functools
import os
import signal
from typing import Callable

from .secrets import without_tokens

# The exit code if the job is over or stopped. It tells a supervisor such as systemd not to restart
# the command. Programs rarely use this number.
JOB_IS_OVER = 80

# Where say() writes: stderr, until redirect() is called.
_write: Callable[[bytes], object] = functools.partial(os.write, 2)


class Stop(RuntimeError):
    """An error that ends the launch with `exit_code`. Its text has the cause and the fix."""

    def __init__(self, text: str, exit_code: int = 1) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def redirect(write: Callable[[bytes], object]) -> None:
    """Sends all further messages through `write`, which merges them with the script's output."""
    global _write
    _write = write


def say(text: str, speaker: str = "weightmesh") -> None:
    """Prints a line. It never fails, because the launcher must clean up without a terminal, too."""
    with contextlib.suppress(OSError):
        _write(f"{speaker}: {text}\n".encode(errors="backslashreplace"))


def is_terminal(descriptor: int) -> bool:
    """Whether the stream goes to a screen, so that what is printed there is not stored.

    A notebook gives the commands of its cells a pseudo-terminal, but saves their output. Jupyter
    sets the first of the two variables below, and its kernel sets the second in any front end.
    """
    is_in_notebook = "JPY_PARENT_PID" in os.environ or "inline" in os.environ.get("MPLBACKEND", "")
    return os.isatty(descriptor) and not is_in_notebook


def report_error(error: Exception) -> int:
    """Prints the error, and returns the launcher's exit code. A ValueError is wrong usage."""
    say(without_tokens(str(error)))  # it may quote a misplaced argument
    if isinstance(error, Stop):
        return error.exit_code
    return 2 if isinstance(error, ValueError) else 1


def describe_end(returncode: int) -> str:
    """How a process has ended, from Popen.returncode."""
    if returncode >= 0:
        return f"has ended with exit code {returncode}"
    return f"was ended by signal {-returncode} ({signal.strsignal(-returncode)})"
