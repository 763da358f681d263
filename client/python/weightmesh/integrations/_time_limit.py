"""Notes SIGUSR1, which Slurm sends before a job's time limit, and which would kill the trainer."""

from __future__ import annotations

import logging
import signal
import threading

from .._ranks.ranks import Ranks

_log = logging.getLogger("weightmesh")

_received: list[int] = []


def watch() -> None:
    """A script's own handler stays. Call this before a data loader forks its workers, because they
    get the signal, too. The handler outlasts the training, so the script can save its result."""
    is_main = threading.current_thread() is threading.main_thread()
    if is_main and signal.getsignal(signal.SIGUSR1) == signal.SIG_DFL:
        signal.signal(signal.SIGUSR1, lambda number, _: _received.append(number))


def take_signal(ranks: Ranks, step: int) -> bool:
    """Whether any rank has newly received it. All call this in each step, and so stop together."""
    if not any(ranks.on_all(lambda: bool(_received))):
        return False
    _received.clear()
    if ranks.rank == 0:
        _log.warning("SIGUSR1 in step %d: this replica saves a checkpoint and stops", step)
    return True
