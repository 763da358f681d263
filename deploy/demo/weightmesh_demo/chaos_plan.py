"""Decides what the demo's option --chaos does next, from a seed. It touches no process.

A *node* is one daemon with its trainer. Each *strike* picks one node. If that is away, it is
brought back, and otherwise it gets a fault. Enough nodes are always spared for the run to go on.
"""

from __future__ import annotations

import enum
import itertools
from typing import NamedTuple
from collections.abc import Collection, Iterator, Sequence

MISSING_MAX = 3  # nodes that may be away, leaving or coming at the same time
STAYING_MIN = 2  # nodes that must always take part
AWAY_STRIKES_MAX = 6  # a node that has been away for so many strikes is brought back
PAUSE_SECONDS_MAX = 1.5


class Presence(enum.Enum):
    HERE = enum.auto()  # its replica takes part
    LEAVING = enum.auto()  # its daemon drains: it lets the replica leave, and then ends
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
    """Uniform numbers in [0, 1), by SplitMix64. The daemon's CounterRng gives the same ones."""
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
        """Returns the next strike, or None if all nodes are paused or leaving, and so are spared.

        Node 0 is never more than paused, because the others find the mesh by its daemon.
        """
        # Each call draws exactly three numbers. So if the nodes' states differ from another run
        # with this seed, the later strikes still get the same numbers.
        node_draw, fault_draw, pause_draw = itertools.islice(self._numbers, 3)
        # For each node: for how many strikes in a row it has been away.
        away = [n + 1 if at is Presence.AWAY else 0 for n, at in zip(self._away_strikes, nodes)]
        self._away_strikes = away
        free = [k for k, at in enumerate(nodes) if k not in paused and at is not Presence.LEAVING]
        if not free:
            return None
        is_one_overdue = max(away) >= AWAY_STRIKES_MAX
        k = away.index(max(away)) if is_one_overdue else free[int(node_draw * len(free))]
        if nodes[k] is Presence.AWAY:
            return Strike(k)
        enough_missing = len(nodes) - nodes.count(Presence.HERE) >= self._missing_max
        may_only_pause = k == 0 or nodes[k] is Presence.COMING or enough_missing
        faults = PAUSES if may_only_pause else tuple(Fault)
        fault = faults[int(fault_draw * len(faults))]
        return Strike(k, fault, PAUSE_SECONDS_MAX * pause_draw if fault in PAUSES else 0)
