"""How many local steps a replica can take while the fastest replica takes all of them."""
from __future__ import annotations

import math
from time import monotonic

# The time of a step travels as one flag (see Weights.raise_flags), from 0.25 ms to an hour.
_FLAGS_A_DOUBLING = 8
_SECONDS_MIN = 2**-12
# The fastest replica may leave or slow down. So the search for it starts anew after so many rounds.
_SEARCH_ROUNDS = 8
# A smaller difference in speed is noise.
_SLOWER_MIN = 1.2


class Pace:
    """Measures the steps of this replica, and passes on the shortest time that it has heard of."""

    FLAGS = 192

    def __init__(self):
        self._began = monotonic()
        self._seconds = []  # of a step, before each of the last two exchanges
        self._fastest = {}  # the lowest flag of this search and of the last one, by their numbers

    def start(self) -> None:
        """An exchange has ended."""
        self._began = monotonic()

    def stop(self, steps: int) -> None:
        """The replica has taken so many steps since `start`."""
        self._seconds = [*self._seconds[-1:], max((monotonic() - self._began) / steps, _SECONDS_MIN)]

    def flags(self, round_: int) -> list:
        own = round(_FLAGS_A_DOUBLING * math.log2(min(self._seconds) / _SECONDS_MIN))
        self.hear([min(own, self.FLAGS - 1)], round_)
        return [self._fastest[round_ // _SEARCH_ROUNDS]]

    def hear(self, flags, round_: int) -> None:
        search = round_ // _SEARCH_ROUNDS
        self._fastest = {k: flag for k, flag in self._fastest.items() if k >= search - 1}
        for flag in flags:
            self._fastest[search] = min(flag, self._fastest.get(search, flag))

    def share_of(self, steps: int) -> int:
        """How many of `steps` this replica should take. One long pause, such as an evaluation, does
        not count as slowness."""
        if len(self._seconds) < 2 or not self._fastest:
            return steps
        fastest = _SECONDS_MIN * 2 ** (min(self._fastest.values()) / _FLAGS_A_DOUBLING)
        slower = min(self._seconds) / fastest
        return steps if slower < _SLOWER_MIN else max(round(steps / slower), 1)
