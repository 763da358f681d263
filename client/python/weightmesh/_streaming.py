"""Streaming: local steps during which one fragment of the model is always on its way."""

from __future__ import annotations

import collections
import logging
import statistics
from time import monotonic
from typing import Any

from ._native import library as _library
from ._cadence import STRIDE_MAX, Cadence, Plan
from ._interval import Interval
from ._pace import Pace
from ._native.progress import Mark, Progress
from ._native.replica import Replica, Result
from ._state.parts import State
from ._model.weights import Weights

_log = logging.getLogger("weightmesh")

AUTO = "auto"
# What AUTO gives options that the user has left out. The link decides the rest.
AUTO_OPTIONS = {"fragments": 10, "wire": "mod4", "peers": 2}

# The start has no outer step. It lasts so many steps, or so many times the warm-up.
_START_STEPS = 240
_START_WARM_UPS = 4
_USUAL_STEPS = 30
_NEEDS_KEPT = 5


class Streaming:
    """Has the methods of LocalSteps. The library does the arithmetic; this says when.

    A round is due every `steps / fragments` steps. With `steps` None, and during the start, it is
    due as early as the link allows: see Cadence.
    """

    def __init__(
        self,
        steps: int | None,
        begin: int | None,
        momentum: float | None,
        rate: float | None,
        options: _library.Options,
        weights: Weights,
    ) -> None:
        self._fragments: int = options.fragments
        if steps is not None and steps < self._fragments:
            raise ValueError(
                f"fragments is {self._fragments} and local_steps is {steps}: each fragment needs a "
                "step for its way, so give at most as many fragments as local steps"
            )
        self.settings = (
            f"local_steps={steps or AUTO}, local_steps_from={begin}, "
            f"outer_momentum={momentum}, outer_rate={rate}"
        )
        self.interval = Interval()
        self._steps = steps
        self._begin = begin
        self._momentum = momentum
        self._rate = rate
        self._peers: int = options.peers or 1
        self._weights = weights
        self._warm_up_steps = 0
        self._plan: Plan | None = None  # of the present interval; None: `steps` holds
        self._told_plan: Plan | None = None
        self._peers_in_flight = 1
        self._needs: collections.deque[float] = collections.deque(maxlen=_NEEDS_KEPT)
        # The time of this replica's steps: of the last interval, and summed since Pace has heard.
        self._began = monotonic()
        self._step_seconds = 0.0
        self._seconds_timed, self._steps_timed = 0.0, 0
        self._pace_steps = steps or _USUAL_STEPS
        self._pace = Pace(self._pace_steps)
        self._steps_owed = 0.0  # a slow replica's share of an interval is no whole number

    def follow(self, progress: Progress, replica: Replica) -> None:
        self._progress, self._replica = progress, replica

    @property
    def steps(self) -> int:
        return self._fragments * self._plan.stride if self._plan else self._steps or _USUAL_STEPS

    def dump(self) -> dict[str, Any]:
        return {"warm_up": self._warm_up_steps}

    def load(self, told: dict[str, Any]) -> None:
        self._warm_up_steps = told.get("warm_up", 0)

    def note_loss(self, loss: Any) -> None:
        """The loss decides nothing here."""

    def step_after(self, heard: int) -> int:
        """The step of the round that follows one of step `heard`."""
        if self._plan is not None:
            return heard + self._plan.stride
        turn = heard * self._fragments // self.steps + 1
        return -(-turn * self.steps // self._fragments)

    def before_exchange(self) -> None:
        self._weights.wait()
        seconds = monotonic() - self._began
        self._step_seconds = seconds / self.interval.taken
        self._seconds_timed += seconds
        self._steps_timed += self.interval.taken
        if self._steps_timed >= self._pace_steps:
            self._pace.note(self._seconds_timed / self._steps_timed, self._progress)
            self._seconds_timed, self._steps_timed = 0.0, 0
        self._set_streaming()

    def after_exchange(self, result: Result, state: State) -> None:
        speed = self._speed()
        if result.arrived:
            transfer = result.transfer_seconds / self._peers_in_flight
            self._needs.append(transfer / max(self._step_seconds * speed, 1e-6))
        self._peers_in_flight = self._peers_in_use()
        self._begin_interval(result, state, speed, rounds=1)

    def before_consensus(self) -> None:
        self._set_streaming()

    def go_on_from(self, result: Result, state: State) -> None:
        # A replica that has joined meets the others in a round for which they may be half way.
        has_joined = result.rejoined and not result.round
        self._begin_interval(result, state, self._speed(), 1 + has_joined * result.rounds_before)

    def forget(self) -> None:
        """The library has the outer buffer."""

    def _is_starting(self) -> bool:
        end = max(_START_STEPS, _START_WARM_UPS * self._warm_up_steps)
        return self._progress.step < (end if self._begin is None else self._begin)

    def _speed(self) -> float:
        """Against the fastest replica."""
        return self._pace.share(self._progress) / self._pace_steps

    def _peers_in_use(self) -> int:
        others = max(int(self._replica.totals.replicas) - 1, 1)
        return 1 if self._plan and self._plan.has_one_peer else min(self._peers, others)

    def _set_streaming(self) -> None:
        streaming = _library.Streaming()
        if not self._is_starting():
            streaming.outer_rate, streaming.outer_momentum = self._rate or 0, self._momentum or 0
            streaming.chosen = _library.CHOOSE_RATE * (self._rate is None)
            streaming.chosen += _library.CHOOSE_MOMENTUM * (self._momentum is None)
        streaming.local_steps = self.steps
        streaming.peers = 1 if self._plan and self._plan.has_one_peer else 0
        self._replica.set_streaming(streaming)

    def _begin_interval(self, result: Result, state: State, speed: float, rounds: int) -> None:
        """A replica that is alone looks for its run at every step, which costs next to nothing."""
        progress = self._progress
        if self._is_starting() and state.is_warming_up():
            self._warm_up_steps = progress.step
        is_fixed = self._steps is not None and not self._is_starting()
        plan = None if is_fixed else self._choose() if result.in_mesh else self._plan
        self._plan, speed = self._replica.on_all(lambda: (plan, speed))[0]
        meeting = result.step if result.rejoined and not result.round else progress.step
        for _ in range(rounds):
            meeting = self.step_after(meeting)
        length = max(meeting - progress.step, 1) if result.in_mesh else 1
        share, self._steps_owed = divmod(length * speed + self._steps_owed, 1)
        self.interval.begin(length, min(int(share), length))
        self._began = monotonic()

    def _choose(self) -> Plan | None:
        progress = self._progress
        cadence = Cadence.of_mark(progress.marks[Mark.LOCAL_STEPS], progress.step)
        most = STRIDE_MAX if self._steps is None else -(-self._steps // self._fragments)
        if progress.step >= cadence.until:
            peers = min(self._peers, max(self._replica.totals.replicas - 1, 1))
            fewest = 1 if self._steps is None else peers
            ended, cadence = (
                cadence,
                cadence.following(progress.step, self._fragments, (fewest, peers), most),
            )
            if self._steps is None and ended.level and cadence.plan != self._told_plan:
                self._tell(cadence.plan, 1 if cadence.plan.has_one_peer else peers, ended.need)
        elif self._needs:
            cadence = cadence.told(statistics.median(self._needs), progress.step)
        progress.raise_mark(Mark.LOCAL_STEPS, cadence.mark)
        return cadence.plan if self._steps is None or cadence.plan.stride < most else None

    def _tell(self, plan: Plan, peers: int, need: float) -> None:
        self._told_plan = plan
        _log.warning(
            'local_steps="auto" takes %d local steps from step %d on, with %d fragments, wire %s '
            "and %d %s: on the slowest link a round takes as long as %.2g steps",
            plan.stride * self._fragments,
            self._progress.step,
            self._fragments,
            _library.WIRES[self._replica.options.wire or _library.FP32],
            peers,
            "peer" if peers == 1 else "peers",
            need * peers,
        )
