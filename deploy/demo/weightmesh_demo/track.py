"""Turns the statistics that the demo polls from its daemons into the figures that it shows.

A ReplicaTrack follows one replica, and a MeshTrack the whole run. The statistics are the message
Stats of mesh.proto as JSON. In each gossip *round* a replica *publishes* its weights, and *pulls*
those of others. This module does no I/O, and the time is passed in.

The demo calls `MeshTrack.update` after each poll, with each daemon's answer by its number, and then
reads the figures. A replica is "joining" while it fetches the others' weights, "draining" while it
leaves on request, "left" after a clean end, and "dead" once its trainer has vanished. A *redirect*
is a pull that went to another replica, because the first one could not serve it.
"""

from __future__ import annotations

from collections import Counter, deque
from typing import Any
from collections.abc import Mapping, Sequence

_RATE_WINDOW_SECONDS = 1
_SECONDS_FOR_ESTIMATE = 0.5  # the time left is estimated only after watching for so long
_COUNTED = "rounds_published", "publishes_skipped", "redirects", "bytes_received"
_OUTCOME = "OUTCOME_"  # the prefix of a pull's outcome in the JSON


def median(histogram: Mapping[str, Any]) -> float:
    """The median of a daemon's histogram.

    Bucket k has the values from 2^k to 2^(k+1), which are taken to be evenly spread.
    """
    rest = int(histogram.get("count", 0)) / 2
    for k, count in enumerate(map(int, histogram.get("buckets", []))):
        if count > 0 and count >= rest:
            low, high = 2.0**k if k else 0, 2.0 ** (k + 1)
            return low + (high - low) * rest / count
        rest -= count
    return 0


class ReplicaTrack:
    """One replica. Each restart begins a new *life*, in which its daemon counts from zero again."""

    def __init__(self) -> None:
        # The sums over all lives. The keys are those of _COUNTED, the outcomes of pulls, and the
        # names of the replicas from which pulls have arrived.
        self.total: Counter[str] = Counter()
        self.round = 0
        self.loss: float | None = None
        self.consensus_distance = 0.0  # the mean squared distance from the replicas' mean
        self.round_ms = 0.0
        self.megabytes_per_second = 0.0
        self.is_active = False  # its daemon has reported since the last mark() that it trains
        self._reported = "starting"  # its state, according to its daemon
        self._mark = ""  # what the demo has done to it, which is shown instead
        self._this_life: Counter[str] = Counter()  # the part of `total` from the present life
        self._received: deque[tuple[float, int]] = deque()  # (when, bytes), the oldest first

    @property
    def state(self) -> str:
        return self._mark or self._reported

    @property
    def is_missing(self) -> bool:
        return bool(self._mark) or self._reported in ("joining", "draining", "dead")

    @property
    def is_counted(self) -> bool:
        """Whether its rounds count for the progress of the run."""
        return not self._mark and self._reported in ("training", "left")

    @property
    def steps(self) -> int:
        """The rounds that it has trained, whether or not it could publish them."""
        return self.total["rounds_published"] + self.total["publishes_skipped"]

    @property
    def pulls(self) -> dict[str, int]:
        """The number of its pulls by outcome, such as "ARRIVED"."""
        outcomes = sorted(key for key in self.total if key.startswith(_OUTCOME))
        return {key[len(_OUTCOME) :]: self.total[key] for key in outcomes}

    def mark(self, what: str) -> None:
        """Shows `what`, such as "daemon killed", in place of its state. "" ends this."""
        self._mark = what
        if what:
            self.is_active = False
            self.megabytes_per_second = 0

    def update(self, now: float, answer: Mapping[str, Any] | None) -> None:
        """`answer` is the message Stats of its daemon; None: none came."""
        if answer is None or not answer["replicas"]:
            self._reported = "no answer" if answer is None else "starting"
            self.is_active = False
            self.megabytes_per_second = 0
            return
        stats = answer["replicas"][0]  # each daemon of the demo has one trainer
        state = stats["state"].rpartition("_")[2].lower()  # the last word of the enum's name
        self.is_active = state == "active"
        self._reported = "training" if self.is_active else state
        self.round = int(stats["round"])
        self.consensus_distance = float(stats["consensus_distance"])
        self.round_ms = median(stats.get("round_time_us", {})) / 1000
        for scalar in stats["scalars"]:
            if scalar["name"] == "loss":
                self.loss = float(scalar["value"])
        self._add_up(stats)
        self._measure_rate(now)

    def _add_up(self, stats: Mapping[str, Any]) -> None:
        """Updates `total` from the counters of the present life."""
        life = Counter({key: int(stats[key]) for key in _COUNTED})
        life.update({each["outcome"]: int(each["count"]) for each in stats["pulls"]})
        for source in stats["sources"]:
            life[source["name"]] += int(source["arrived"])
        # If the counters have not fallen, there was no restart, and they replace the last ones.
        if all(life[key] >= self._this_life[key] for key in ("rounds_published", "bytes_received")):
            self.total.subtract(self._this_life)
        self.total.update(life)
        self._this_life = life

    def _measure_rate(self, now: float) -> None:
        """Computes the rate of received bytes over about the last second."""
        received = self._received
        received.append((now, self.total["bytes_received"]))
        while len(received) > 2 and received[1][0] <= now - _RATE_WINDOW_SECONDS:
            received.popleft()
        then, before = received[0]
        grown = received[-1][1] - before
        self.megabytes_per_second = grown / (now - then) / 1e6 if now > then else 0


class MeshTrack:
    """The whole run, in which replica k trains `rounds[k]` rounds.

    `replicas_join` says that replicas may leave and join again, and so miss rounds.
    """

    def __init__(self, rounds: Sequence[int], replicas_join: bool = False) -> None:
        self.replicas = [ReplicaTrack() for _ in rounds]
        self.rounds_total = max(rounds)
        self.newest_round = 0  # that any replica has published
        self._rounds = rounds
        self._replicas_join = replicas_join
        self._first_seen: tuple[float, int] | None = None  # (when, round)

    def update(self, now: float, answers: Mapping[int, Any]) -> None:
        for k, replica in enumerate(self.replicas):
            replica.update(now, answers.get(k))
            self.newest_round = max(self.newest_round, replica.round)
        if self._first_seen is None and self.round > 0:
            self._first_seen = now, self.round

    @property
    def round(self) -> int:
        """The progress of the run, from 0 to `rounds_total`.

        It is that of the slowest replica, scaled by its own number of rounds. If replicas miss
        rounds, their counts say nothing, and it is the newest round.
        """
        reached = [
            replica.steps * self.rounds_total // rounds
            for replica, rounds in zip(self.replicas, self._rounds)
            if replica.is_counted
        ]
        progress = self.newest_round if self._replicas_join else min(reached, default=0)
        return min(progress, self.rounds_total)

    def seconds_left(self, now: float) -> float | None:
        """Extrapolates the speed since the first round that was seen. None if it is too early."""
        then, first = self._first_seen or (now, 0)
        if now - then < _SECONDS_FOR_ESTIMATE or self.round <= first:
            return None
        return (self.rounds_total - self.round) * (now - then) / (self.round - first)
