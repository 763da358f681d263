"""Local steps: how many steps a replica trains by itself between two exchanges."""
from __future__ import annotations

import logging

from ._native import library as _library
from ._interval import Interval
from ._loss_curve import LossCurve
from ._outer_optimizer import OuterOptimizer
from ._pace import Pace
from ._streaming import AUTO, Streaming

_log = logging.getLogger("weightmesh")

# A proposal to begin reaches twice as many replicas in each step. This is enough for the largest run.
_LEAD_STEPS = 24


def make_local_steps(steps, begin, momentum, rate, options, weights):
    """None if `steps` is None: then every step exchanges, without an outer optimizer."""
    if steps is None:
        for name, value in (
            ("local_steps_from", begin),
            ("outer_momentum", momentum),
            ("outer_rate", rate),
            ("fragments", options.fragments or None),
        ):
            if value is not None:
                raise ValueError(f"{name} is for training with local steps: set local_steps, too")
        return None
    if steps != AUTO and (isinstance(steps, str) or int(steps) != steps or steps < 1):
        raise ValueError(f"local_steps is {steps!r}; it must be a whole number, 1 or more, or {AUTO!r}")
    if options.mode not in (0, _library.LOCKSTEP):
        raise ValueError(
            "local_steps needs mode='lockstep': in the other modes an exchange returns before the "
            "weights of the others are there, so there is no average for the outer optimizer"
        )
    if begin is not None and (int(begin) != begin or begin < 0):
        raise ValueError(f"local_steps_from is {begin!r}; it must be a whole number, 0 or more")
    begin = None if begin is None else int(begin)
    momentum, rate = (None if value is None else float(value) for value in (momentum, rate))
    if momentum is not None and not 0 <= momentum < 1:
        raise ValueError(f"outer_momentum is {momentum}; it must be at least 0 and less than 1")
    if rate is not None and not 0 < rate <= 2:
        raise ValueError(f"outer_rate is {rate}; it must be more than 0 and at most 2")
    if options.fragments:
        return Streaming(None if steps == AUTO else int(steps), begin, momentum, rate, options, weights)
    return LocalSteps(int(steps), begin, OuterOptimizer(momentum, rate, int(steps)), weights)


class LocalSteps:
    """Says which steps exchange, and applies the outer optimizer to what an exchange brings.

    Every step exchanges until `begin`, and after it every `steps`-th since the last exchange or
    consensus. Without `begin` the loss decides.
    """

    def __init__(self, steps: int, begin: int | None, outer: OuterOptimizer, weights):
        self.settings = (
            f"local_steps={steps}, local_steps_from={begin}, "
            f"{outer.settings}"
        )
        self.curve = LossCurve()
        self.has_begun = False
        self._steps = steps
        self._begin = begin
        self._outer = outer
        self._weights = weights
        self._pace = Pace(steps)
        self.interval = Interval()

    def follow(self, progress, replica) -> None:
        """Call it before all else."""
        self._progress, self._on_all = progress, replica.on_all

    @property
    def steps(self) -> int:
        """From one exchange of a weight to its next."""
        return self._steps if self.has_begun else 1

    def dump(self) -> dict:
        """For the blob, and `load` on a replica that joins."""
        return {"curve": self.curve.dump()}

    def load(self, told: dict) -> None:
        if "curve" in told:
            self.curve.load(told["curve"])

    def note_loss(self, loss) -> None:
        """To read a loss waits for the GPU, so it is read only while it matters."""
        if loss is not None and self._first_step() is None:
            self.curve.add(float(loss.item() if hasattr(loss, "item") else loss))

    def step_after(self, heard: int) -> int:
        """Where the run is when a round ends that was published at step `heard`."""
        return heard

    def before_exchange(self) -> None:
        if self.has_begun:
            self._weights.wait()
            self._pace.tell(self.interval.taken, self._progress)

    def after_exchange(self, result, state) -> None:
        had_begun = self.has_begun
        self._plan(result, state)
        if self.has_begun and not had_begun and self._begin is None:
            _log.warning("local steps begin after step %d", self._progress.step)
        if result.rejoined or result.fell_behind or result.healed or not result.arrived:
            self.forget()  # there was no average of weights of one age
        if self.has_begun and (result.rejoined or result.segments):
            self._outer.step(self._weights.averaged(), self._weights.gaps(result.mixed), self._weights.labels())
        self._pace.start()

    def before_consensus(self) -> None:
        """The replicas agree on the outer optimizer's weights. It is linear, so it may come before
        the average as well as after it."""
        if self.interval.taken and self._outer.slow is not None:
            self._outer.step(self._weights.averaged(), (), self._weights.labels())

    def go_on_from(self, result, state) -> None:
        """The replica has the weights of the run, by its entry or by a consensus, or it is alone."""
        self._plan(result, state)
        if not result.in_mesh or result.rejoined or result.healed:
            self.forget()
        if self._outer.slow is not None:
            self._outer.take(self._weights.averaged())
        elif self.has_begun:
            self._outer.begin(self._weights.averaged())
        self._pace.start()

    def forget(self) -> None:
        self._outer.forget()

    def _first_step(self) -> int | None:
        return self._progress.local_steps_from if self._begin is None else self._begin

    def _plan(self, result, state) -> None:
        """A replica that is alone looks for its run at every step, which costs next to nothing."""
        progress, first = self._progress, self._first_step()
        if first is None and result.in_mesh:
            is_warming_up = state.is_warming_up()
            if self.curve.has_flattened(progress.step) and not is_warming_up:
                progress.propose_local_steps(progress.step + _LEAD_STEPS)
        has_begun = result.in_mesh and first is not None and max(progress.step, result.heard) >= first
        self.has_begun, share = self._on_all(lambda: (has_begun, self._pace.share(progress)))[0]
        length = self.steps
        if self.has_begun and result.rejoined and not result.round:
            # The others may be in the middle of their local steps, or even some rounds before.
            meeting = result.step + (1 + result.rounds_before) * self._steps
            length = max(meeting - progress.step, 1)
        self.interval.begin(length, length * share // self._steps)
