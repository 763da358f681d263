"""Moves a learning rate scheduler back to an earlier step, which it cannot do by itself.

This is needed when a script counts its own steps, and its machine rejoins a training run that is at
an earlier step. The scheduler must then follow the run's step. It is restored from a snapshot, and
stepped forwards to the target. schedules.py creates a Rewinder for each scheduler.
"""

from __future__ import annotations

import warnings
from typing import Callable

from .._base.types import Scheduler

# A rewind takes a new snapshot this many steps before its target. Later rewinds are then cheap, but
# cannot go back further than that.
_MOVES_KEPT = 16


class Rewinder:
    """Moves `scheduler` to any step from its present one on.

    take() makes a snapshot, and returns a function that restores the scheduler from it.
    """

    def __init__(self, scheduler: Scheduler, take: Callable[[], Callable[[], None]]) -> None:
        self._scheduler, self._take = scheduler, take
        self._earliest = scheduler.last_epoch  # the step of the snapshot, despite PyTorch's name
        self._restore = take()
        self._behind = 0  # steps that were held back, to stay before the scheduler's end

    def move(self, moves: int) -> bool:
        """Moves by `moves` steps in either direction. False: the target is before the snapshot."""
        scheduler = self._scheduler
        target = scheduler.last_epoch + self._behind + moves
        if target < self._earliest:
            return False
        # OneCycleLR raises an error beyond its end, so leave the script one step to take.
        end = getattr(scheduler, "total_steps", None)
        reachable = target if end is None else max(min(target, end - 1), self._earliest)
        self._behind = target - reachable
        goes_back = reachable < scheduler.last_epoch
        if goes_back:
            self._restore()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that no optimizer step came first
            for steps_left in range(reachable - scheduler.last_epoch, 0, -1):
                if goes_back and steps_left == _MOVES_KEPT:
                    self._earliest, self._restore = scheduler.last_epoch, self._take()
                scheduler.step()
        return True
