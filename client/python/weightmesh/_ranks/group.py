"""The ranks of DistributedDataParallel as one replica. Only rank 0 attaches to the run."""

from __future__ import annotations

from typing import Any, Callable

from .._model.weights import Weights
from .._native import library as _library
from .._native.replica import Progress, Replica, Result
from .._native.waiting import Waiting


class GroupReplica:
    """Has the methods of Replica. All ranks call those below together, and get rank 0's result.

    So all ranks run the same training, and each moves its own optimizers and schedulers. The other
    methods go to a Replica, which does nothing on a rank that has not entered the run.
    """

    def __init__(self, options: _library.Options, weights: Weights, waiting: Waiting) -> None:
        self._own = Replica(options, weights, waiting)
        self._weights, self._ranks = weights, weights.ranks
        self.on_all = weights.ranks.on_all
        self._replicas = 0

    def __getattr__(self, name: str) -> Any:
        return getattr(self._own, name)

    def enter(self, progress: Progress) -> Result:
        return self._call(lambda: self._own.enter(progress))

    def exchange(self, progress: Progress) -> Result:
        was_alone = self._own.status != "training"
        result = self._call(lambda: self._own.exchange(progress))
        stays_alone = was_alone and not result.in_mesh and not result.round
        has_changed = result.rejoined or result.healed
        self._weights.is_unchanged = (stays_alone or result.in_flight) and not has_changed
        return result

    def agree(self, progress: Progress, epsilon: float | None, seconds: float | None) -> Result:
        return self._call(lambda: self._own.agree(progress, epsilon, seconds))

    def fetch(self) -> bytes:
        return self._ranks.on_first(self._own.fetch)

    def replicas(self) -> int:
        """At the last of these calls."""
        return self._replicas

    def report(self, name: str, value: float) -> None:
        if self._ranks.rank == 0:
            self._own.report(name, value)

    def _call(self, act: Callable[[], Result]) -> Result:
        own = self._own

        def lead() -> tuple[Result, str, bytes, bytes]:
            result = act()
            return result, own.status, own.blob if result.rejoined else b"", bytes(own.totals)

        result, own.status, own.blob, totals = self._ranks.on_first(lead)
        own.totals = _library.Totals.from_buffer_copy(totals)
        self._replicas = own.totals.replicas
        return result
