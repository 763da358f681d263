"""Takes a scheduler back to an earlier step, which no scheduler can do by itself."""

from __future__ import annotations

import warnings
from typing import Any, Callable

# After the first way back, the later ones start this near their target.
_MOVES_KEPT = 16


class Rewinder:
    """For a loop that may step its scheduler beyond the end of the run. `take()` returns a function
    that gives the scheduler its present state and rates again."""

    def __init__(self, scheduler: Any, take: Callable[[], Callable[[], None]]) -> None:
        self._scheduler, self._take = scheduler, take
        self._earliest, self._restore = scheduler.last_epoch, take()
        self._behind = 0  # moves that it has not made, because its end is near

    def move(self, moves: int) -> bool:
        """Returns False, and does nothing, if the target lies before the earliest state."""
        scheduler = self._scheduler
        target = scheduler.last_epoch + self._behind + moves
        if target < self._earliest:
            return False
        # OneCycleLR raises an error beyond its end, so the script must have one move left.
        end = getattr(scheduler, "total_steps", None)
        reachable = target if end is None else max(min(target, end - 1), self._earliest)
        self._behind = target - reachable
        goes_back = reachable < scheduler.last_epoch
        if goes_back:
            self._restore()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch misses the optimizer's step before it
            for left in range(reachable - scheduler.last_epoch, 0, -1):
                if goes_back and left == _MOVES_KEPT:
                    self._earliest, self._restore = scheduler.last_epoch, self._take()
                scheduler.step()
        return True
