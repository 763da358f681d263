"""ChaosPlan: decides which node is struck next and how, from a seed and the states of the nodes."""

from __future__ import annotations

import enum
import itertools
from typing import Collection, Iterator, NamedTuple, Sequence

MISSING_MAX = 3
STAYING_MIN = 2
AWAY_STRIKES_MAX = 6  # then a node is brought back
PAUSE_SECONDS_MAX = 1.5


class Presence(enum.Enum):
    HERE = enum.auto()  # its replica takes part
    LEAVING = enum.auto()  # its daemon drains
    AWAY = enum.auto()  # its daemon, its trainer or both have ended
    COMING = enum.auto()  # started again, and not training yet


class Fault(enum.Enum):
    """The values are the names of their counts in the report."""

    KILL_TRAINER = "trainers_killed"
    KILL_DAEMON = "daemons_killed"
    DRAIN = "drains"
    PAUSE_TRAINER = "trainers_paused"
    PAUSE_DAEMON = "daemons_paused"


PAUSES = Fault.PAUSE_TRAINER, Fault.PAUSE_DAEMON


class Strike(NamedTuple):
    node: int
    fault: Fault | None = None  # None: the node is brought back
    pause_seconds: float = 0


def _split_mix_64(seed: int) -> Iterator[float]:
    """Uniform in [0, 1). These are the numbers of the daemon's CounterRng."""
    for counter in itertools.count(1):
        value = (seed + counter * 0x9E3779B97F4A7C15) % 2**64
        value = (value ^ value >> 30) * 0xBF58476D1CE4E5B9 % 2**64
        value = (value ^ value >> 27) * 0x94D049BB133111EB % 2**64
        yield ((value ^ value >> 31) >> 11) / 2**53


class ChaosPlan:
    def __init__(self, seed: int, nodes: int) -> None:
        self._numbers = _split_mix_64(seed)
        self._missing_max = min(MISSING_MAX, nodes - STAYING_MIN)
        self._away_strikes = [0] * nodes

    def next(self, nodes: Sequence[Presence], paused: Collection[int] = ()) -> Strike | None:
        """Spares nodes that are paused or leaving, and returns None if there is no other.

        Node 0 is only paused, because the others find the mesh by its daemon.
        """
        # Each call draws three numbers, so that another state changes only one strike.
        who, how, how_long = itertools.islice(self._numbers, 3)
        away = [n + 1 if at is Presence.AWAY else 0 for n, at in zip(self._away_strikes, nodes)]
        self._away_strikes = away
        free = [k for k, at in enumerate(nodes) if k not in paused and at is not Presence.LEAVING]
        if not free:
            return None
        k = away.index(max(away)) if max(away) >= AWAY_STRIKES_MAX else free[int(who * len(free))]
        if nodes[k] is Presence.AWAY:
            return Strike(k)
        enough_missing = len(nodes) - nodes.count(Presence.HERE) >= self._missing_max
        faults = PAUSES if k == 0 or nodes[k] is Presence.COMING or enough_missing else tuple(Fault)
        fault = faults[int(how * len(faults))]
        return Strike(k, fault, PAUSE_SECONDS_MAX * how_long if fault in PAUSES else 0)
