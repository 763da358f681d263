"""Account: names the places in a script that cost much time, and those that got estimates."""

from __future__ import annotations

import collections
import math
import time
from typing import Sequence

from .words import tell

_SHARE_MAX = 0.1
_JUDGED_AFTER_SECONDS = 60
# Less is not worth a line. A consensus at the script's request takes some time on any link.
_SECONDS_MIN, _CONSENSUS_SECONDS_MIN = 1, 20
CONSENSUS = "the average for an evaluation or a save"


class Account:
    """A place is a call's name and its Site, as text."""

    def __init__(self) -> None:
        self.waited: dict[str, float] = collections.defaultdict(float)  # by this rank
        self._costs: dict[str, float] = {}
        self._estimates: collections.Counter[str] = collections.Counter()
        self._absent: set[int] = set()
        self._began = math.inf
        self._named: set[str] = set()

    def begin(self) -> None:
        self._began = min(self._began, time.monotonic())

    def note_wait(self, place: str, seconds: float, cost: float) -> None:
        """`cost` is the least that any rank has waited there so far. The rest of a wait is for a
        slower machine."""
        if self._began < math.inf:
            self.waited[place] += seconds
            self._costs[place] = cost
            if time.monotonic() > self._began + _JUDGED_AFTER_SECONDS:
                self._judge(place)

    def note_estimate(self, place: str, absent: Sequence[int]) -> None:
        self._estimates[place] += 1
        if self._estimates[place] == 1:
            tell(
                f"{place} is an estimate without {name_ranks(absent)}: a copy of another rank's "
                "value stands in, so gathered results repeat a shard. --exact-collectives makes "
                "this an error"
            )

    def note_absent(self, ranks: Sequence[int]) -> None:
        if new := sorted(set(ranks) - self._absent):
            tell(f"the others train on without {name_ranks(new)}, whose data nobody reads")
        self._absent = set(ranks)

    def conclude(self) -> None:
        for place in self._costs:
            self._judge(place)
        if self._estimates:
            places = "; ".join(f"{place} ({count}x)" for place, count in self._estimates.items())
            tell(f"these results were estimates, because ranks were absent: {places}")

    def _judge(self, place: str) -> None:
        cost, seconds = self._costs[place], time.monotonic() - self._began
        least = _CONSENSUS_SECONDS_MIN if place.startswith(CONSENSUS) else _SECONDS_MIN
        if cost > max(_SHARE_MAX * seconds, least) and place not in self._named:
            self._named.add(place)
            tell(
                f"{place} has taken {100 * cost / seconds:.0f} % of the time, because each call "
                "crosses the link. Log, evaluate or save less often"
            )


def name_ranks(ranks: Sequence[int]) -> str:
    shown = ", ".join(map(str, ranks[:8])) + f" and {len(ranks) - 8} more" * (len(ranks) > 8)
    return f"rank{'s' * (len(ranks) > 1)} {shown}"
