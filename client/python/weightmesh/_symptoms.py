"""What the rounds show of trouble in the run. Each finding is logged once, or when it changes."""
from __future__ import annotations

import logging

from . import _library

_log = logging.getLogger("weightmesh")

_DEADLINE_MS = 5000  # the library's default
# A warm-up or a GradScaler may leave the weights as they are in the first steps.
_EQUAL_ROUNDS = 30


class Symptoms:
    def __init__(self, options):
        self._options = options
        self._replicas = 0
        self._equal_rounds = 0  # None: the weights have differed
        self._tells_late = options.mode in (0, _library.LOCKSTEP)  # other modes do not wait

    def look(self, result, replicas: int) -> None:
        """Call it after the entry and after each exchange."""
        if result.rejoined:
            _log.warning(
                "%s joins run %s, which has %d replicas, and takes over their weights",
                self._options.replica_name.decode(),
                self._options.run_id.decode(),
                replicas,
            )
        elif replicas and self._replicas and replicas != self._replicas:
            _log.warning("the number of replicas went from %d to %d", self._replicas, replicas)
        self._replicas = replicas
        if result.late and self._tells_late and not result.rejoined:
            self._tell_late(result)
        if result.arrived and self._equal_rounds is not None:
            self._equal_rounds = None if result.difference_squared else self._equal_rounds + 1
            if self._equal_rounds == _EQUAL_ROUNDS:
                _log.warning(
                    "the replicas had equal weights in each of %d rounds, so they seem to train on "
                    "the same batches, and gain nothing from each other: shuffle with mesh.seed",
                    _EQUAL_ROUNDS,
                )

    def _tell_late(self, result) -> None:
        self._tells_late = False
        _log.warning(
            "in round %d, %d of %d parts of the model came too late: others reached the exchange, or "
            "their weights arrived, more than round_deadline_ms=%d after this replica was there. Give "
            "all replicas a longer round_deadline_ms. With local steps, a loop over mesh.until() lets "
            "slower machines keep up",
            result.round,
            result.late,
            result.segments,
            self._options.round_deadline_ms or _DEADLINE_MS,
        )
