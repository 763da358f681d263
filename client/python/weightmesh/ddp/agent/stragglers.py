"""Stragglers: tells the user which rank the other ranks of its machine are waiting for.

The daemons report slow machines, but cannot see single ranks. Under `weightmesh run --ddp` all
ranks of a machine meet at one local server, the hub, before each step and each collective. The hub
passes their arrival times to this class, which logs a rank that hangs, or that is late in many
steps in a row.
"""

from __future__ import annotations

import collections
from typing import Callable
from collections.abc import Mapping

# In training, a longer wait is reported as a hang. A data loader may need a minute to start.
_HANG_SECONDS = 120
# A step is slow for a rank if the others wait for it during this share of the step.
_SLOW_SHARE = 1 / 3
# The rank is reported once consecutive slow steps reach both of these limits. Busy cores delay a
# rank, too, but not in every step.
_SLOW_SECONDS_MIN, _SLOW_STEPS_MIN = 3, 10


class Stragglers:
    """The methods take local ranks. `first_rank` is the global rank of local rank 0."""

    def __init__(self, first_rank: int, log: Callable[[str], None]) -> None:
        self._first_rank, self._log = first_rank, log
        self._step_began = 0.0
        self._delays: dict[int, float] = collections.defaultdict(float)  # in this step, by rank
        self._streaks: dict[int, tuple[int, float]] = {}  # slow steps in a row, and their delay
        self._named_slow: set[int] = set()
        self._has_named_hang = False
        self._is_training = False  # otherwise one rank may prepare data, evaluate or save

    def on_average(self) -> None:
        """An average of the weights shows that an evaluation or a save interrupts the training."""
        self._is_training = False

    def on_wait(self, missing: int, seconds: float, timeout: float) -> None:
        """Logs the rank `missing` if the others' wait of `seconds` suggests that it hangs.

        Outside the training only the script's own `timeout` counts.
        """
        limit = min(_HANG_SECONDS, timeout) if self._is_training else timeout
        if seconds > limit and not self._has_named_hang:
            self._has_named_hang = True
            self._log(f"this machine has waited {seconds:.0f} s for {self._name(missing)}")

    def on_arrivals(self, times: Mapping[int, float], begins_step: bool) -> None:
        """All ranks have reached one meeting point, at these times.

        The last rank is charged with its delay behind the median one.
        """
        self._has_named_hang = False
        order = sorted(times, key=times.__getitem__)
        last, median = order[-1], order[(len(order) - 1) // 2]
        if self._is_training:
            self._delays[last] += times[last] - times[median]
        if begins_step:
            self._judge_step(times[last] - self._step_began)
            self._step_began, self._is_training = times[last], True
            self._delays.clear()

    def _judge_step(self, seconds: float) -> None:
        """Ends a step of that length, and logs a rank that has been slow for too many steps."""
        earlier, self._streaks = self._streaks, {}
        for rank, delay in self._delays.items():
            if delay <= _SLOW_SHARE * seconds or rank in self._named_slow:
                continue
            steps, lost = earlier.get(rank, (0, 0.0))
            steps, lost = steps + 1, lost + delay
            self._streaks[rank] = steps, lost

            if steps >= _SLOW_STEPS_MIN and lost >= _SLOW_SECONDS_MIN:
                self._named_slow.add(rank)
                self._log(
                    f"{self._name(rank)} is slow: the other ranks of its machine wait for it "
                    f"{100 * delay / seconds:.0f} % of the time. Check its GPU and its data loader"
                )

    def _name(self, local_rank: int) -> str:
        return f"rank {self._first_rank + local_rank} (local rank {local_rank})"
