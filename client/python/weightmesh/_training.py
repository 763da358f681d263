"""The course of a replica's training: which step the run is in, and what happens at that step."""
from __future__ import annotations

import logging
from time import monotonic

from ._replica import Result
from ._state import read_progress

_log = logging.getLogger("weightmesh")

# The state for joiners is renewed at most this often. A join takes longer than that.
_SHARE_SECONDS = 0.5
# After two steps the state knows which schedulers count steps. So these are always shared.
_FIRST_SHARES = 3
_NO_EXCHANGE = Result(True)


class Training:
    """Does the work of a Mesh. `local` is its LocalSteps, or None."""

    def __init__(self, replica, weights, state, local, symptoms):
        self.steps = 0
        self._replica = replica
        self._weights = weights
        self._state = state
        self._local = local
        self._symptoms = symptoms
        self._round = 0  # the last one
        self._counted_from = 0  # `steps` was last known for sure at the end of this round
        self._shares = 0
        self._share_at = 0.0

    def enter(self, steps: int) -> None:
        self.steps = steps
        self._weights.load()
        result = self._replica.enter()
        self._round = self._counted_from = result.round
        if result.rejoined:
            self._catch_up(result.blob, self._round, in_step=False)
        if self._local:
            self._consider_local_steps(result)
            self._local.go_on_from(result, self._round)
        self._weights.store()
        self._symptoms.look(result, self._replica.replicas())
        self._share(self._round, in_step=False)

    def step(self, loss, steps_max: int) -> Result:
        """One step of the trainer. It may stand for at most `steps_max` steps of the run."""
        local = self._local
        self.steps += 1
        if local:
            self._note_loss(loss)
            self._skip(local.count_step(steps_max) - 1)
            if not local.is_due():
                return _NO_EXCHANGE
        self._weights.load()
        if local:
            local.before_exchange(self._round + 1)
        result = self._replica.exchange()
        self._round = result.newest or self._round + 1  # a round that it had to skip counts, too
        # A replica that comes back exchanges at once. The others may need longer than it waits.
        is_early = bool(local and result.rejoined and result.late and not result.arrived)
        if result.rejoined:
            self._catch_up(result.blob, self._round - is_early, in_step=True)
        if local:
            self._follow_local_steps(result, is_early)
        self._weights.store()
        self._symptoms.look(result, self._replica.replicas())
        is_old = self._shares < _FIRST_SHARES or result.rejoined or monotonic() >= self._share_at
        if result.in_mesh and is_old:
            self._share(self._round - is_early, in_step=True)
        return result

    def agree(self, epsilon, seconds) -> bool:
        self._weights.load()
        self._share(None, in_step=False)
        if self._local:
            self._local.before_consensus()
        result = self._replica.agree(epsilon, seconds)
        if self._local and result.in_mesh:
            self._local.hear(self._round + 1)
        self._round = self._counted_from = result.round or self._round
        if self._local:
            self._local.go_on_from(result, self._round)
        self._weights.store()
        self._share(self._round, in_step=False)
        return result.agreed

    def report(self, name: str, value) -> None:
        self._replica.report(name, _number(value))
        if name == "loss" and self._local:
            self._note_loss(value)

    def _note_loss(self, loss) -> None:
        """To read a loss waits for the GPU, so it is read only while it matters."""
        beginning = self._local.beginning
        if loss is not None and beginning.round is None and beginning.step is None:
            beginning.curve.add(_number(loss))

    def _consider_local_steps(self, result) -> None:
        if result.in_mesh and self._local.beginning.round is None:
            self._local.beginning.consider(self._round, self.steps, self._state.is_warming_up())

    def _follow_local_steps(self, result, is_early) -> None:
        local = self._local
        had_begun, proposed = local.has_begun, local.beginning.round
        if result.in_mesh:
            # Local steps may have begun while this replica was joining. Then it has counted too few.
            counted = local.steps_between(self._counted_from, self._round)
            local.hear(self._round)
            self._skip(local.steps_between(self._counted_from, self._round) - counted)
        self._consider_local_steps(result)
        local.after_exchange(result, self._round, is_early)
        if local.beginning.round != proposed:
            self._share_at = 0.0
        if local.has_begun and not had_begun and local.beginning.step is None:
            _log.warning("local steps begin after step %d", self.steps)

    def _skip(self, steps: int) -> None:
        if steps > 0:
            self.steps += steps
            self._state.skip(steps)

    def _share(self, round: int | None, in_step: bool) -> None:
        """`round` has ended the present step. None: the next rounds are a consensus, without steps."""
        progress = {"steps": self.steps, "round": round}
        if self._local:
            beginning = self._local.beginning
            progress.update(beginning=beginning.round, curve=beginning.curve.dump())
        self._replica.share(self._state.dump(progress, in_step))
        self._shares += 1
        self._share_at = monotonic() + _SHARE_SECONDS

    def _catch_up(self, blob: bytes, round: int, in_step: bool) -> None:
        """Takes over another replica's state, and adds the steps from there to the end of `round`."""
        progress = read_progress(blob)
        if progress is None:
            _log.warning("the other replicas sent no state: mesh.steps and `state` stay as they are")
            return
        shared = round if progress["round"] is None else min(progress["round"], round)
        since = round - shared
        if self._local:
            beginning = self._local.beginning
            beginning.round = progress["beginning"]
            beginning.curve.load(progress["curve"])
            beginning.foresee(shared, progress["steps"], round)
            since = self._local.steps_between(shared, round)
        self._counted_from = shared
        self.steps = progress["steps"] + since
        self._state.load(blob, since, in_step)


def _number(value) -> float:
    return float(value.item() if hasattr(value, "item") else value)
