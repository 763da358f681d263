"""Local steps: how many steps a replica trains by itself between two exchanges."""
from __future__ import annotations

import logging

from . import _library
from ._beginning import Beginning
from ._outer_optimizer import OuterOptimizer
from ._pace import Pace

_log = logging.getLogger("weightmesh")

# Between so few steps the replicas hardly part, and less momentum is better.
_FEW_STEPS = 10


def make_local_steps(steps, begin, momentum, rate, mode, weights, common):
    """None if `steps` is None: then every step exchanges, without an outer optimizer."""
    if steps is None:
        for name, value in (
            ("local_steps_from", begin),
            ("outer_momentum", momentum),
            ("outer_rate", rate),
        ):
            if value is not None:
                raise ValueError(f"{name} is for training with local steps: set local_steps, too")
        return None
    if int(steps) != steps or steps < 1:
        raise ValueError(f"local_steps is {steps!r}; it must be a whole number, 1 or more")
    if mode not in (0, _library.LOCKSTEP):
        raise ValueError(
            "local_steps needs mode='lockstep': in the other modes an exchange returns before the "
            "weights of the others are there, so there is no average for the outer optimizer"
        )
    if begin is not None and (int(begin) != begin or begin < 0):
        raise ValueError(f"local_steps_from is {begin!r}; it must be a whole number, 0 or more")
    momentum = (0.5 if steps <= _FEW_STEPS else 0.8) if momentum is None else float(momentum)
    rate = 0.7 if rate is None else float(rate)
    if not 0 <= momentum < 1:
        raise ValueError(f"outer_momentum is {momentum}; it must be at least 0 and less than 1")
    if not 0 < rate <= 2:
        raise ValueError(f"outer_rate is {rate}; it must be more than 0 and at most 2")
    beginning = Beginning(None if begin is None else int(begin))
    return LocalSteps(int(steps), beginning, OuterOptimizer(momentum, rate), weights, common)


class LocalSteps:
    """Says which steps exchange, and applies the outer optimizer to what an exchange brings.

    All replicas must meet at the exchanges. What they have in common is the number of the round, so
    that alone decides: the run does one step after each round before the beginning, and `steps`
    after each later one. `common` is Replica.common.
    """

    def __init__(self, steps: int, beginning: Beginning, outer: OuterOptimizer, weights, common):
        self.beginning = beginning
        self.has_begun = False
        self._steps = steps
        self._outer = outer
        self._weights = weights
        self._common = common
        self._pace = Pace()
        self._length = 1  # steps of the run from the last exchange to the next one
        self._passed = 0  # how many of them are over
        self._share = 1  # how many of them this replica has time for
        self._taken = 0  # how many of them it has taken
        self._early = 0  # how many of them come before the end of the last round
        self._told_slow = False
        # The daemons compare the names of the tensors, so they refuse a replica with other settings.
        weights.add_flags(
            f"(local_steps={steps}, local_steps_from={beginning.step}, "
            f"outer_momentum={outer.momentum:g}, outer_rate={outer.rate:g})",
            Beginning.FLAGS + Pace.FLAGS,
        )
        weights.watch_checkpoints()

    def count_step(self, steps_max: int) -> int:
        """Counts a step of the trainer. Returns for how many steps of the run it stands: more than 1
        on a slow replica, but at most `steps_max`."""
        self._taken += 1
        wanted = min(self._taken * self._length // self._share, self._length) - self._passed
        steps = max(min(wanted, steps_max), 1)
        self._passed += steps
        if steps > 1 and not self._told_slow:
            self._told_slow = True
            _log.warning(
                "this replica is slower than others, so it takes %d of %d local steps. mesh.steps and "
                "the schedulers in `state` skip the rest; any other schedule must follow mesh.steps",
                self._share,
                self._length,
            )
        return steps

    @property
    def passed(self) -> int:
        """The steps of the run since the end of the last round; negative if that is still to come."""
        return self._passed - self._early

    def is_due(self) -> bool:
        return self._passed >= self._length

    def steps_between(self, first: int, last: int) -> int:
        """The steps that the run does from the end of round `first` to the end of round `last`."""
        begin = self.beginning.round
        long_rounds = 0 if begin is None else max(last, begin) - max(first, begin)
        return last - first + (self._steps - 1) * long_rounds

    def before_exchange(self, round: int) -> None:
        flags = self.beginning.flags()
        if self.has_begun:
            self._weights.wait()
            self._pace.stop(self._taken)
            flags += [Beginning.FLAGS + flag for flag in self._pace.flags(round)]
        self._weights.raise_flags(flags)
        self._heed_checkpoint()

    def hear(self, round: int) -> None:
        """Reads what the other replicas have told in this round."""
        flags = self._weights.raised_flags()
        self.beginning.hear([flag for flag in flags if flag < Beginning.FLAGS], round)
        self.beginning.round = self._common(self.beginning.round)
        self._pace.hear([flag - Beginning.FLAGS for flag in flags if flag >= Beginning.FLAGS], round)

    def after_exchange(self, result, round: int, early: int) -> None:
        """`early`: the replica has joined, and the others still take so many steps before this round
        ends. It takes these steps too, and meets the others at the next round."""
        self._plan(result.in_mesh, round, early)
        if not result.in_mesh or result.rejoined or result.fell_behind or not result.segments:
            self._outer.forget()  # there was no average of weights of one age
        if self.has_begun and (result.rejoined or result.segments):
            self._outer.step(self._weights.averaged())
        self._pace.start()

    def before_consensus(self) -> None:
        """The replicas agree on the outer optimizer's weights. It is linear, so it may come before
        the average as well as after it."""
        self._weights.raise_flags(self.beginning.flags())
        self._heed_checkpoint()
        if self._taken and self._outer.slow is not None:
            self._outer.step(self._weights.averaged())

    def go_on_from(self, result, round: int, early: int) -> None:
        """The replica has the weights of the run, by its entry or by a consensus, or it is alone."""
        self._plan(result.in_mesh, round, early)
        if not result.in_mesh or result.rejoined:
            self._outer.forget()
        if self._outer.slow is not None:
            self._outer.take(self._weights.averaged())
        elif self.has_begun:
            self._outer.begin(self._weights.averaged())
        self._pace.start()

    def _heed_checkpoint(self) -> None:
        """The outer optimizer would take the jump to a checkpoint for progress, and continue it."""
        if self._weights.has_loaded_checkpoint():
            self._outer.forget()

    def _plan(self, in_mesh: bool, round: int, early: int) -> None:
        """A replica that is alone looks for its run at every step, which costs next to nothing."""
        plan = self.beginning.round, self._pace.share_of(self._steps)
        self.beginning.round, share = self._common(plan)
        self.has_begun = in_mesh and self.beginning.is_over(round)
        self._taken = self._passed = 0
        self._early = early if self.has_begun else 0
        self._length = early + self._steps if self.has_begun else 1
        self._share = self._length * share // self._steps if self.has_begun else 1
