"""How many local steps a replica can take while the fastest replica takes all of them."""

from __future__ import annotations

import math
from time import monotonic

from ._native.progress import Mark, Progress

# The time of a step travels as a level, from 0.25 ms to hours.
_LEVELS = 256
_LEVELS_A_DOUBLING = 8
_SECONDS_MIN = 2**-12
# The fastest replica may leave or slow down. So the search for it starts anew after so many rounds.
_SEARCH_ROUNDS = 8
# A smaller difference in speed is noise.
_SLOWER_MIN = 1.2


class Pace:
    """Measures this replica's steps. Mark.PACE holds the number of a search, and its best level."""

    def __init__(self, local_steps: int) -> None:
        self._steps = local_steps
        self._began = monotonic()
        self._seconds: list[float] = []  # of a step, before each of the last two exchanges
        self._fastest: dict[int, int] = {}  # the level of this search and of the last one

    def start(self) -> None:
        """An exchange has ended."""
        self._began = monotonic()

    def tell(self, steps_taken: int, progress: Progress) -> None:
        """An exchange begins. The replica has taken so many steps since `start`."""
        self.note((monotonic() - self._began) / steps_taken, progress)

    def note(self, seconds: float, progress: Progress) -> None:
        """A step has taken so long, in the mean of about `local_steps` steps."""
        self._seconds = [*self._seconds[-1:], max(seconds, _SECONDS_MIN)]
        level = round(_LEVELS_A_DOUBLING * math.log2(min(self._seconds) / _SECONDS_MIN))
        search = progress.step // (_SEARCH_ROUNDS * self._steps)
        progress.raise_mark(Mark.PACE, search * _LEVELS + max(_LEVELS - 1 - level, 1))

    def share(self, progress: Progress) -> int:
        """How many of the next local steps this replica should take. One long pause, such as an
        evaluation, does not count as slowness."""
        if not progress.marks[Mark.PACE]:
            return self._steps
        search, speed = divmod(progress.marks[Mark.PACE], _LEVELS)
        self._fastest = {search - 1: self._fastest.get(search - 1, _LEVELS)}
        self._fastest[search] = _LEVELS - 1 - speed
        if len(self._seconds) < 2:
            return self._steps
        fastest: float = _SECONDS_MIN * 2 ** (min(self._fastest.values()) / _LEVELS_A_DOUBLING)
        slower = min(self._seconds) / fastest
        return self._steps if slower < _SLOWER_MIN else max(round(self._steps / slower), 1)
