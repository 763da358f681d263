"""Reports: tells the user where a script behaves differently under `weightmesh run --ddp`.

A script written for torchrun may have lines that are slow over a thin link, or whose result changes
because machines have different weights or have died. The code for collectives and averages reports
such events here. To keep the log short, each line of the script is named only once, and a wait only
if it takes a large share of the training time.

An *average* gives all machines the same weights before an evaluation or a save. A result is an
*estimate* if --keep-going lets it do without a lost machine's value. `on_training_start` comes
before the first step, `on_exit` at the end of the script, and the other methods at any time.
"""

from __future__ import annotations

import collections
import math
import os
import time
from collections.abc import Sequence

from ..._base import once

# A line that takes more of the time than this is worth changing.
_TIME_SHARE_MAX = 0.1
_JUDGED_AFTER_SECONDS = 60  # the first waits include the warm-up of other machines
# A smaller total is not worth a message. An average takes a few seconds on any link.
_SECONDS_MIN, _AVERAGE_SECONDS_MIN = 1, 20
# A collective prints its progress after the first time, and then at the second interval.
_FIRST_PROGRESS_SECONDS, _NEXT_PROGRESS_SECONDS = 10, 30
# The names of this package's own calls, with which their places begin.
AVERAGE = "the average for an evaluation or a save"
OVERFLOW_CHECK = "GradScaler"


def log(text: str) -> None:
    """Prints a message only on local rank 0. Use it for what all ranks of a machine would say."""
    if os.environ.get("LOCAL_RANK") == "0":
        once.say(text)


class Reports:
    """One rank's records. A *place* is a call with its line, such as "barrier at train.py:7"."""

    def __init__(self) -> None:
        self.waited: dict[str, float] = collections.defaultdict(float)  # by this rank, by place
        self._costs: dict[str, float] = {}  # by place: see `on_wait`
        self._estimates: collections.Counter[str] = collections.Counter()  # by place
        self._absent: set[int] = set()  # the ranks whose loss has been reported
        self._began = math.inf  # the time at which the training began
        self._named: set[str] = set()  # the messages and places that have been printed
        # These three are messages about live weights that have had no average, or empty.
        self.missed_final_average = ""  # it concerns each save after the run
        self.missed_by_present_save = ""
        self.missed_by_last_checkpoint = ""  # a script that ends with this has failed

    def on_training_start(self) -> None:
        self._began = min(self._began, time.monotonic())

    def on_wait(self, place: str, seconds: float, cost: float) -> None:
        """This rank has waited `seconds` at `place`.

        `cost` is the least that any rank has waited there so far. The rest of a wait is due to a
        slower machine, and not to the call.
        """
        # Waits during the script's setup do not count.
        if self._began < math.inf:
            self.waited[place] += seconds
            self._costs[place] = cost
            if time.monotonic() > self._began + _JUDGED_AFTER_SECONDS:
                self._judge(place)

    def on_estimate(self, place: str, absent: Sequence[int]) -> None:
        """A collective has completed without the `absent` ranks, whose machines are gone."""
        self._estimates[place] += 1
        if self._estimates[place] == 1:
            log(
                f"{place} is an estimate without {name_ranks(absent)}: a sum is scaled up from the "
                "other ranks, and a gather repeats one rank's value. --exact-collectives makes "
                "this an error"
            )

    def on_slow_path(self, place: str, reason: str) -> None:
        """A large collective could not use the daemons' data paths."""
        start = f"{place} sends its data through the daemons' control port"
        if start not in self._named:
            self._named.add(start)
            log(f"{start}, which is slower, because the data path has failed: {reason}")

    def say_once(self, text: str) -> None:
        if text not in self._named:
            self._named.add(text)
            log(text)

    def on_missed_average(self, place: str, reason: str) -> str:
        """Any rank may report that it reads its weights without an average. Returns the message."""
        text = missed_average(place, reason)
        if text not in self._named:
            self._named.add(text)
            once.say_exactly(text)
        return text

    def on_uneven_steps(self, place: str, fewest: int, most: int) -> None:
        """The ranks have met in a collective with different step counts."""
        if (start := f"the ranks have reached {place}") not in self._named:
            self._named.add(start)
            log(
                f"{start} after {fewest} and {most} steps, which torchrun would not allow. That is "
                "right if their inputs are uneven: use Join to say so"
            )

    def on_absent(self, ranks: Sequence[int], is_dealt: bool) -> None:
        """Takes the ranks that are absent now, and names those that were not before."""
        if (new := sorted(set(ranks) - self._absent)) and is_dealt:
            log(f"the present machines take over the work of {name_ranks(new)}")
        elif new:
            log(f"the others train on without {name_ranks(new)}, whose data nobody reads")
        self._absent = set(ranks)

    def on_exit(self) -> None:
        """Judges all places, also in a short run, and sums up the estimates."""
        for place in self._costs:
            self._judge(place)
        if self._estimates:
            places = "; ".join(f"{place} ({count}x)" for place, count in self._estimates.items())
            log(f"these results were estimates, because ranks were absent: {places}")

    def _judge(self, place: str) -> None:
        """Names `place` if it has taken too large a share of the training time."""
        cost, seconds = self._costs[place], time.monotonic() - self._began
        least = _AVERAGE_SECONDS_MIN if place.startswith(AVERAGE) else _SECONDS_MIN
        if cost <= max(_TIME_SHARE_MAX * seconds, least) or place in self._named:
            return
        self._named.add(place)
        advice = "each call crosses the link. Log, evaluate or save less often"
        if place.startswith(OVERFLOW_CHECK):
            advice = "all machines must learn of an overflow. bfloat16 needs no GradScaler"
        log(f"{place} has taken {100 * cost / seconds:.0f} % of the time, because {advice}")


class Progress:
    """Shows that a large collective still moves."""

    def __init__(self, place: str) -> None:
        self._place = place
        self._due_at = time.monotonic() + _FIRST_PROGRESS_SECONDS

    def show(self, done: int, total: int) -> None:
        if done < total and time.monotonic() >= self._due_at:
            self._due_at = time.monotonic() + _NEXT_PROGRESS_SECONDS
            log(f"{self._place} waits for the link: {done / 1e6:.0f} of {total / 1e6:.0f} MB done")


def missed_average(place: str, reason: str) -> str:
    return f"{place} uses this machine's own weights instead of the average, because {reason}"


def name_ranks(ranks: Sequence[int]) -> str:
    """Returns a text such as "rank 3" or "ranks 2, 3", with at most 8 numbers."""
    shown = ", ".join(map(str, ranks[:8]))
    if len(ranks) > 8:
        shown += f" and {len(ranks) - 8} more"
    return f"ranks {shown}" if len(ranks) > 1 else f"rank {shown}"
