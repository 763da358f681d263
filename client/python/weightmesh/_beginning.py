"""The round after which all replicas of a run take local steps."""
from __future__ import annotations

from ._loss_curve import LossCurve

# A proposal reaches twice as many replicas in each round. So this is enough for the largest run.
_LEAD_ROUNDS = 24


class Beginning:
    """Any replica may propose a round that lies some rounds ahead. The earliest proposal wins.

    A proposal travels as a flag (see Weights.raise_flags): the round's number modulo FLAGS.
    """

    FLAGS = 1024  # more than the rounds for which a joiner waits, which are at most about 500

    def __init__(self, step: int | None):
        self.step = step  # None: the loss decides
        self.round = None  # None: there is no proposal yet
        self.curve = LossCurve()

    def consider(self, round: int, steps: int, is_warming_up: bool) -> None:
        """Proposes a round if it is time. The run has done `steps` steps at the end of `round`."""
        if self.round is not None:
            return
        if self.step is not None:
            if self.step - steps <= _LEAD_ROUNDS:
                self.round = round + max(self.step - steps, 0)
        elif self.curve.has_flattened(steps) and not is_warming_up:
            self.round = round + _LEAD_ROUNDS

    def foresee(self, round: int, steps: int, now: int) -> None:
        """For a joiner, whose knowledge is from `round`: the given step may have passed since."""
        if self.round is None and self.step is not None and round + self.step - steps <= now:
            self.round = round + self.step - steps

    def flags(self) -> list:
        return [] if self.round is None else [self.round % self.FLAGS]

    def hear(self, flags, round: int) -> None:
        """Takes the proposals that other replicas had in `round`."""
        latest = round + _LEAD_ROUNDS
        for flag in flags:
            proposed = latest - (latest - flag) % self.FLAGS
            if self.round is None or proposed < self.round:
                self.round = proposed

    def is_over(self, round: int) -> bool:
        """Whether local steps follow this round."""
        return self.round is not None and round >= self.round
