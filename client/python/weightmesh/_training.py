"""The course of a replica's training: what happens at the entry, in a step and in a consensus."""
from __future__ import annotations

import logging

from ._progress import Progress
from ._replica import Result

_log = logging.getLogger("weightmesh")

_NO_EXCHANGE = Result(True)


class Training:
    """Does the work of a Mesh. `local` is its LocalSteps, or None.

    `stop` is the end of the trainer's loop over Mesh.until; None: the trainer counts steps itself.
    """

    def __init__(self, replica, weights, state, local, symptoms):
        self.progress = Progress(replica, state, local)
        self._replica = replica
        self._weights = weights
        self._state = state
        self._local = local
        self._symptoms = symptoms

    def enter(self, steps: int) -> None:
        progress = self.progress
        progress.steps = steps
        self._weights.load()
        result = self._replica.enter()
        progress.round = progress.counted_from = result.round
        early = progress.take_over(result, in_step=False) if result.rejoined else 0
        if self._local:
            self._consider_local_steps(result)
            self._local.go_on_from(result, progress.round, early)
        self._weights.store()
        self._symptoms.look(result, self._replica.replicas())
        progress.share(in_step=False)

    def step(self, loss, stop: int | None) -> Result:
        """One step of the trainer. On a slow replica it may stand for several steps of the run."""
        progress, local = self.progress, self._local
        steps_max = 1 if stop is None else stop - progress.steps
        progress.steps += 1
        if local:
            self._note_loss(loss)
            progress.skip(local.count_step(steps_max) - 1)
            if not local.is_due():
                progress.share_between_exchanges()
                return _NO_EXCHANGE
        self._weights.load()
        result = self._exchange(may_skip=stop is not None)
        self._weights.store()
        self._symptoms.look(result, self._replica.replicas())
        if result.in_mesh:
            progress.share_after_exchange()
        return result

    def agree(self, epsilon, seconds, stop: int | None) -> bool:
        progress, local = self.progress, self._local
        if stop is not None and progress.has_missed_consensus(stop):
            _log.warning("no consensus: the other replicas have had that of step %d already", stop)
            return False
        self._weights.load()
        progress.share(in_step=False, in_consensus=True)
        if local:
            local.before_consensus()
        result = self._replica.agree(epsilon, seconds)
        if local and result.in_mesh:
            local.hear(progress.round + 1)
        progress.end_consensus(result)
        early = 0
        if result.fell_behind or result.rejoined:
            progress.fall_behind()
        if result.fell_behind and result.rejoined:
            early = progress.take_over(result, in_step=False)
        else:
            progress.check(result, in_step=False, may_skip=stop is not None)
        if local:
            local.go_on_from(result, progress.round, early)
        self._weights.store()
        progress.share(in_step=False)
        return result.agreed

    def report(self, name: str, value) -> None:
        self._replica.report(name, _number(value))
        if name == "loss" and self._local:
            self._note_loss(value)

    def _exchange(self, may_skip: bool) -> Result:
        progress, local = self.progress, self._local
        expected = progress.round + 1
        if local:
            local.before_exchange(expected)
        result = self._replica.exchange()
        if not result.in_flight:
            progress.round = result.newest or expected  # a round that it had to skip counts, too
        early = progress.take_over(result, in_step=True) if result.rejoined else 0
        if result.round > expected:  # only in lockstep: other modes mix an earlier round
            result = result._replace(fell_behind=True)
            progress.fall_behind()
        if local and result.in_mesh:
            self._hear_of_local_steps()
        if not result.rejoined:
            progress.check(result, in_step=True, may_skip=may_skip)
        if local:
            self._plan_local_steps(result, early)
        return result

    # --- local steps ---

    def _note_loss(self, loss) -> None:
        """To read a loss waits for the GPU, so it is read only while it matters."""
        beginning = self._local.beginning
        if loss is not None and beginning.round is None and beginning.step is None:
            beginning.curve.add(_number(loss))

    def _hear_of_local_steps(self) -> None:
        """Local steps may have begun while this replica was joining. Then it has counted too few."""
        progress, local = self.progress, self._local
        proposed = local.beginning.round
        counted = local.steps_between(progress.counted_from, progress.round)
        local.hear(progress.round)
        if local.beginning.round != proposed:
            progress.skip(local.steps_between(progress.counted_from, progress.round) - counted)
            progress.share_soon()

    def _consider_local_steps(self, result) -> None:
        progress, beginning = self.progress, self._local.beginning
        if result.in_mesh and beginning.round is None:
            beginning.consider(progress.round, progress.steps, self._state.is_warming_up())
            if beginning.round is not None:
                progress.share_soon()

    def _plan_local_steps(self, result, early: int) -> None:
        local = self._local
        had_begun = local.has_begun
        self._consider_local_steps(result)
        local.after_exchange(result, self.progress.round, early)
        if local.has_begun and not had_begun and local.beginning.step is None:
            _log.warning("local steps begin after step %d", self.progress.steps)


def _number(value) -> float:
    return float(value.item() if hasattr(value, "item") else value)
