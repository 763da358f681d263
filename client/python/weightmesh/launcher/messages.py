"""What the launcher tells the user. Standard output belongs to the trainers."""

from __future__ import annotations

import contextlib
import os
import signal


def say(text: str, speaker: str = "weightmesh") -> None:
    """Never fails: the launcher must clean up, also when its terminal is gone."""
    with contextlib.suppress(OSError):
        os.write(2, f"{speaker}: {text}\n".encode(errors="backslashreplace"))


def describe_end(returncode: int) -> str:
    """How a process has ended, from Popen.returncode."""
    if returncode >= 0:
        return f"has ended with exit code {returncode}"
    return f"was ended by signal {-returncode} ({signal.strsignal(-returncode)})"
