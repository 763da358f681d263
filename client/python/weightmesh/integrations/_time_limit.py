"""Notes SIGUSR1, which Slurm sends before a job's time limit, and which would kill the trainer."""

from __future__ import annotations

import signal
import threading

_received: list[int] = []


def watch() -> None:
    """A script's own handler stays. Call this before a data loader forks its workers, because they
    get the signal, too. The handler outlasts the training, so the script can save its result."""
    if _is_unhandled():
        signal.signal(signal.SIGUSR1, lambda number, _: _received.append(number))


def leave_to_framework() -> None:
    """Lightning takes an ignored signal for one that has a handler, and then sets none."""
    if _is_unhandled():
        signal.signal(signal.SIGUSR1, signal.SIG_DFL)


def _is_unhandled() -> bool:
    """The launcher makes torchrun ignore the signal, and its workers inherit that."""
    is_main = threading.current_thread() is threading.main_thread()
    return is_main and signal.getsignal(signal.SIGUSR1) in (signal.SIG_DFL, signal.SIG_IGN)


def take_signal() -> bool:
    """Whether this rank has newly received it."""
    if has_come := bool(_received):
        _received.clear()
    return has_come
