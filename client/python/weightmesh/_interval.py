"""Interval: the steps of the run from one exchange to the next, and a replica's share of them."""

from __future__ import annotations

import logging

_log = logging.getLogger("weightmesh")


class Interval:
    def __init__(self) -> None:
        self.taken = 0  # steps of the trainer since `begin`
        self._length = 1
        self._share = 1
        self._passed = 0  # steps of the run
        self._told_slow = False

    def begin(self, length: int, share: int) -> None:
        """The next exchange is `length` steps of the run away. The replica has time for `share`."""
        self._length, self._share = length, max(share, 1)
        self.taken = self._passed = 0

    def count_step(self, steps_max: int) -> int:
        """Counts a step of the trainer. Returns for how many steps of the run it stands: more than
        1 on a slow replica, but at most `steps_max`."""
        self.taken += 1
        wanted = min(self.taken * self._length // self._share, self._length) - self._passed
        steps = max(min(wanted, steps_max), 1)
        self._passed += steps
        if steps > 1 and not self._told_slow:
            self._told_slow = True
            _log.warning(
                "this replica is slower than others, so it takes %d of %d local steps. mesh.steps "
                "and the schedulers in `state` skip the rest; any other schedule must follow "
                "mesh.steps",
                self._share,
                self._length,
            )
        return steps

    def is_over(self) -> bool:
        return self._passed >= self._length
