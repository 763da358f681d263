"""Cadence: how many steps a fragment gets for its way, chosen by all replicas together. Pure.

The choice travels as one mark: the step of the next choice, the plan that holds until then, and the
largest need that a replica has measured. Replicas tell their needs some rounds before that step. By
then all have heard the same, so all choose alike.
"""

from __future__ import annotations

import math
from typing import NamedTuple

STRIDE_MAX = 100
_FIRST_STRIDE = 3
# A plan holds for so many rounds. Needs are told while between _TELL_ROUNDS of them are left.
_PLAN_ROUNDS = 10
_TELL_ROUNDS = 4, 6
# A stride grows when it has less room than the first factor, and shrinks to have the second.
_ROOM = 1.05, 1.2
# Beyond so many local steps fewer peers are better. More peers come back at the second number.
_STEPS_WITH_PEERS_MAX = 60, 40

_BITS = 12  # of the plan, and of the need
_STEP_MAX = 2 ** (64 - 2 * _BITS) - 1
_LEVELS_A_DOUBLING = 32
_NEED_MIN = 2**-10


class Plan(NamedTuple):
    stride: int  # steps from one round to the next
    has_one_peer: bool = False  # False: as many as the run has


class Cadence(NamedTuple):
    until: int  # the step of the next choice
    plan: Plan
    level: int = 0  # of the need; 0: nobody has told one

    @classmethod
    def of_mark(cls, mark: int, step: int) -> Cadence:
        """For the mark 0, the first cadence of a run that is at `step`."""
        if not mark:
            return cls(step + _PLAN_ROUNDS * _FIRST_STRIDE, Plan(_FIRST_STRIDE))
        rest, level = divmod(mark, 2**_BITS)
        until, plan = divmod(rest, 2**_BITS)
        return cls(until, Plan(max(plan >> 1, 1), bool(plan & 1)), level)

    @property
    def mark(self) -> int:
        plan = self.plan.stride << 1 | self.plan.has_one_peer
        return (min(self.until, _STEP_MAX) << _BITS | plan) << _BITS | self.level

    @property
    def need(self) -> float:
        """For how many steps the fragment of one peer is on its way."""
        return _NEED_MIN * math.pow(2, self.level / _LEVELS_A_DOUBLING)

    def told(self, need: float, step: int) -> Cadence:
        """With one replica's need, if this is the time for it."""
        rounds_left = (self.until - step) / self.plan.stride
        if not _TELL_ROUNDS[0] <= rounds_left <= _TELL_ROUNDS[1]:
            return self
        level = math.ceil(_LEVELS_A_DOUBLING * math.log2(max(need / _NEED_MIN, 1)))
        return self._replace(level=min(max(level, self.level, 1), 2**_BITS - 1))

    def following(self, step: int, fragments: int, peers: tuple[int, int], most: int) -> Cadence:
        """The cadence from `step` on, with a stride of at most `most`. `peers`: the fewest and the
        most that may be chosen."""
        plan = self.plan
        if self.level:
            limit = _STEPS_WITH_PEERS_MAX[plan.has_one_peer]
            has_one = peers[0] < peers[1] and fragments * self._strides(peers[1])[0] > limit
            tight, roomy = self._strides(peers[0] if has_one else peers[1])
            plan = Plan(max(tight, min(plan.stride, roomy)), has_one)
        plan = plan._replace(stride=min(plan.stride, most))
        return Cadence(step + _PLAN_ROUNDS * plan.stride, plan)

    def _strides(self, peers: int) -> list[int]:
        return [math.ceil(room * peers * self.need) for room in _ROOM]
