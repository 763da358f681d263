"""The step that the run is in. A replica counts it, and asks another replica when it may be wrong."""
from __future__ import annotations

import enum
import logging
from time import monotonic

from ._state import read_progress

_log = logging.getLogger("weightmesh")

# The state for other replicas is renewed at most this often. A join takes longer than that.
_SHARE_SECONDS = 0.5
# After two steps the state knows which schedulers count steps. So these are always shared.
_FIRST_SHARES = 3
# Replicas in another language never tell their step, so the asking must end.
_ASK_SECONDS = 30


class _Doubt(enum.Enum):
    JOINED = "a consensus before the first round would have been counted as steps"
    BEHIND = "the others may have taken steps without this replica"


class Progress:
    """Rounds are the replicas' common clock, but the rounds of a consensus are no steps. So each
    replica shares a pair of round and step, from which others can compute the step of a later round.

    `local` is the replica's LocalSteps, or None. `in_step` says that the caller is Mesh.step.
    """

    def __init__(self, replica, state, local):
        self.steps = 0
        self.round = 0  # the last one
        self.counted_from = 0  # `steps` was last known for sure at the end of this round
        self._replica = replica
        self._state = state
        self._local = local
        self._shares = 0
        self._share_at = 0.0
        self._shared_steps = 0
        self._exchanged_at = monotonic()
        self._doubt = None
        self._asks_until = 0.0
        self._has_state = True  # False: the replica has joined, and nobody has told it the step yet
        self._own_consensus = self._last_consensus = -1  # steps: of this replica, and of the run
        self._has_agreed = False  # in the last consensus of the run

    def skip(self, steps: int) -> None:
        if steps > 0:
            self.steps += steps
            self._state.skip(steps)

    def end_consensus(self, result) -> None:
        self.round = self.counted_from = result.round or self.round
        self._has_agreed = result.agreed
        self._own_consensus = self._last_consensus = self.steps

    # --- telling others ---

    def share(self, in_step: bool, in_consensus: bool = False) -> None:
        told = {
            "steps": self.steps,
            "round": None if in_consensus else self.round,
            "passed": self._local.passed if self._local else 0,  # steps since the end of the round
            "consensus": self._last_consensus,
            "agreed": self._has_agreed,
            "doubt": self._doubt and self._doubt.name,
        }
        if self._local:
            beginning = self._local.beginning
            told.update(beginning=beginning.round, curve=beginning.curve.dump())
        self._replica.share(self._state.dump(told, in_step) if self._has_state else b"")
        self._shares += 1
        self._share_at = monotonic() + _SHARE_SECONDS
        self._shared_steps = self.steps

    def share_soon(self) -> None:
        self._share_at = 0.0

    def share_after_exchange(self) -> None:
        self._exchanged_at = monotonic()
        if self._shares < _FIRST_SHARES or self._exchanged_at >= self._share_at:
            self.share(in_step=True)

    def share_between_exchanges(self) -> None:
        """If rounds are long, a joiner needs to know how far the present one is."""
        if monotonic() >= max(self._share_at, self._exchanged_at + _SHARE_SECONDS):
            self.share(in_step=True)

    # --- asking others ---

    def take_over(self, result, in_step: bool) -> int:
        """The replica has joined, so it takes the step and the state of another replica. Returns how
        many steps the others still take before `round` ends."""
        self._begin_doubt(_Doubt.JOINED)
        self._has_state = False
        for blob in (self._replica.fetch(), result.blob):
            told = read_progress(blob)
            if told is None:
                continue
            self._take_beginning(told)
            since = self._steps_since(told)
            if since >= 0:
                early = since if told["passed"] > 0 and not result.arrived else 0
                self._load(blob, told, since - early, in_step)
                self._warn_of_a_restart()
                return early
        _log.warning("the other replicas sent no state: mesh.steps and `state` stay as they are")
        return 0

    def fall_behind(self) -> None:
        if self._doubt is None:
            self._begin_doubt(_Doubt.BEHIND)

    def check(self, result, in_step: bool, may_skip: bool) -> None:
        """Call it at the end of a round. `may_skip`: the trainer's loop follows `steps`."""
        if self._doubt is _Doubt.BEHIND and not may_skip:
            if in_step:  # otherwise such a loop may still follow
                self._end_doubt()
            return
        if self._doubt is None or not result.in_mesh:
            return
        blob = self._replica.fetch()
        told = read_progress(blob)
        if told is not None and self._has_state and told["doubt"] == _Doubt.JOINED.name:
            told = None  # two joiners could confirm each other's mistake
        is_right = told is not None and self._correct(blob, told, in_step) and not told["doubt"]
        if told is not None and told["round"] is None:
            self._begin_doubt(self._doubt)  # nobody knows yet in which round the consensus ends
        elif (is_right and result.arrived) or self._replica.common(monotonic() > self._asks_until):
            self._end_doubt()

    def has_missed_consensus(self, step: int) -> bool:
        """Whether the others have had their consensus of this step without this replica."""
        told = read_progress(self._replica.fetch())
        if told is None:
            return False
        have_gone_on = told["steps"] > step or (told["agreed"] and told["round"] is not None)
        return have_gone_on and told["consensus"] >= step > self._own_consensus

    def _begin_doubt(self, doubt) -> None:
        self._doubt = doubt
        self._asks_until = monotonic() + _ASK_SECONDS
        self.share_soon()

    def _end_doubt(self) -> None:
        self._doubt = None
        self._has_state = True
        self.share_soon()

    def _correct(self, blob, told, in_step) -> bool:
        """False if that must wait: the state is from a later step, and a scheduler cannot go back."""
        if not self._has_state:
            self._take_beginning(told)
        since = self._steps_since(told)
        missing = told["steps"] + since - self.steps
        if self._has_state and in_step and told["round"] is None:
            self.skip(missing - 1)  # the trainer's loop must see the step that leads to the consensus
            return False
        if self._has_state and (missing >= 0 or self._doubt is _Doubt.BEHIND or told["doubt"]):
            self.skip(missing)
            return True
        if since >= 0:
            self._load(blob, told, since, in_step)
        return since >= 0

    def _steps_since(self, told) -> int:
        """From the moment of `told` to the end of `round`; negative if that moment was later."""
        if told["round"] is None:
            return 0
        if self._local:
            return self._local.steps_between(told["round"], self.round) - told["passed"]
        return self.round - told["round"]

    def _take_beginning(self, told) -> None:
        if self._local:
            beginning = self._local.beginning
            beginning.round = told["beginning"]
            beginning.curve.load(told["curve"])
            if told["round"] is not None:
                beginning.foresee(told["round"], told["steps"], self.round)

    def _load(self, blob, told, since, in_step) -> None:
        self.counted_from = self.round if told["round"] is None else told["round"]
        self.steps = told["steps"] + since
        self._last_consensus, self._has_agreed = told["consensus"], told["agreed"]
        self._state.load(blob, since, in_step)
        self._has_state = True

    def _warn_of_a_restart(self) -> None:
        if self.steps < self._shared_steps:
            _log.warning(
                "this replica had reached step %d, but the run that it joined is at step %d. The run's "
                "weights have replaced its own. If the run was started anew by mistake, stop it "
                "before it overwrites a checkpoint, and set replicas_min",
                self._shared_steps,
                self.steps,
            )
