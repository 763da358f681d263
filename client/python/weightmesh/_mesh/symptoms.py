"""What the rounds show of trouble in the run. Each finding is logged once, or when it changes."""
from __future__ import annotations

import logging
import time

from .._native import declarations as c

_log = logging.getLogger("weightmesh")

# In overlap and async: a round of so many steps, and at least so many seconds, is worth a line.
_LONG_ROUND_STEPS = 10
_LONG_ROUND_SECONDS = 5


class Symptoms:
    def __init__(self, options):
        self._options = options
        self._replicas = 0
        # Other modes do not wait, and the rounds of a global model carry no weights.
        self._tells_late = options.mode in (0, c.LOCKSTEP) and options.engine != c.GLOBAL_MODEL
        self._steps_in_flight = 0  # None: the user has been told of long rounds
        self._in_flight_since = 0.0

    def look(self, result, replicas: int, step_before: int, step: int) -> None:
        """Call it after the entry, after each exchange and after a consensus."""
        if result.rejoined:
            _log.warning(
                "%s joins run %s, which has %d replicas, and takes over their weights of step %d%s",
                self._options.replica_name.decode(),
                self._options.run_id.decode(),
                replicas,
                step,
                f". It had reached step {step_before} alone" if step_before > step + 1 else "",
            )
        elif replicas and self._replicas and replicas != self._replicas:
            _log.warning("the number of replicas went from %d to %d", self._replicas, replicas)
        self._replicas = replicas
        if result.late and self._tells_late and not result.rejoined:
            self._tell_late(result)
        if self._steps_in_flight is not None:
            self._count_steps_in_flight(result)

    def _count_steps_in_flight(self, result) -> None:
        self._steps_in_flight = self._steps_in_flight + 1 if result.in_flight else 0
        if self._steps_in_flight == 1:
            self._in_flight_since = time.monotonic()
        if self._steps_in_flight < _LONG_ROUND_STEPS:
            return
        seconds = time.monotonic() - self._in_flight_since
        if seconds >= _LONG_ROUND_SECONDS:
            _log.warning(
                "the link is slower than the training: one exchange takes more than %d steps (%.0f s), "
                'and the replicas mix only that often. wire="bf16" halves the time, and mode="lockstep" '
                "with local_steps makes up for rare exchanges",
                self._steps_in_flight,
                seconds,
            )
            self._steps_in_flight = None

    def _tell_late(self, result) -> None:
        self._tells_late = False
        deadline = self._options.round_deadline_ms
        cause = (
            "others reached the exchange, or their weights arrived, more than "
            f"round_deadline_ms={deadline} after this replica was there"
            if deadline
            else "another replica was over 5 s late for the exchange, or its link is far slower than the rest"
        )
        _log.warning(
            "in round %d, %d of %d parts of the model came too late: %s. Give all replicas a longer "
            "round_deadline_ms. With local steps, a loop over mesh.until() lets slower machines keep up",
            result.round,
            result.late,
            result.segments,
            cause,
        )
