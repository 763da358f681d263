"""Catches SIGUSR1, which Slurm can send before a job's time limit, for the Trainer callbacks.

By default that signal would kill the training script, and lose all steps since its last checkpoint.
Here it only sets a flag. _stop_handler.py polls the flag after each step, and then makes the
Trainer save and end its loop.
"""

from __future__ import annotations

import signal
import threading

_received: list[int] = []  # the flag; the handler appends to it


def watch() -> None:
    """Installs the handler, unless the script has its own.

    Call it before a data loader forks its workers, because they get the signal too. The handler
    stays after the training, so that the script can save its result.
    """
    if _is_unhandled():
        signal.signal(signal.SIGUSR1, lambda number, _: _received.append(number))


def leave_to_framework() -> None:
    """Lets Lightning install its own handler, which it does not do for an ignored signal."""
    if _is_unhandled():
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)


def _is_unhandled() -> bool:
    """Whether SIGUSR1 has no handler, and this thread may install one.

    An ignored signal counts, because under `weightmesh run` torchrun's workers inherit it that way.
    """
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and signal.getsignal(signal.SIGUSR1) in (signal.SIG_DFL, signal.SIG_IGN)


def take_signal() -> bool:
    """Whether this process has received the signal since the last call."""
    if has_come := bool(_received):
        _received.clear()
    return has_come
