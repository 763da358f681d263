"""Progress: the one record of how far the run is. It travels with the weights.

A step is heard, never computed. Everything else is a *mark*: a number of which every replica keeps
the largest that it has heard. So each mark is encoded to grow with what must win.
"""

from __future__ import annotations

import enum
from dataclasses import dataclass, field

STEP_MAX = 2**47


class Mark(enum.IntEnum):
    CONSENSUS = 0  # 2 · (its step + 1), plus 1 when it is over
    LOCAL_STEPS = 1  # STEP_MAX less the step after which they begin; with fragments a Cadence
    PACE = 2  # see _pace.py
    RATE_HIGH = 3  # see _rates.py
    RATE_LOW = 4
    STOP = 5  # 1: a replica has asked all to stop


@dataclass
class Progress:
    step: int = 0
    marks: list[int] = field(default_factory=lambda: [0] * len(Mark))
    own_consensus: int = -1  # the step of the last consensus that this replica was in

    def raise_mark(self, mark: Mark, value: int) -> None:
        self.marks[mark] = max(self.marks[mark], value)

    def merge(self, marks: list[int]) -> None:
        for mark, value in zip(Mark, marks):
            self.raise_mark(mark, value)

    @property
    def consensus_step(self) -> int:
        """The step of the run's newest consensus; -1 before the first."""
        return self.marks[Mark.CONSENSUS] // 2 - 1

    @property
    def consensus_is_due(self) -> bool:
        """Whether others wait in a consensus that this replica has not been in."""
        return self.marks[Mark.CONSENSUS] % 2 == 0 and self.consensus_step > self.own_consensus

    def has_missed_consensus(self, step: int) -> bool:
        """Whether the others have had their consensus of `step` without this replica."""
        is_over = self.consensus_step > step or self.marks[Mark.CONSENSUS] % 2 == 1
        return is_over and self.consensus_step >= step > self.own_consensus

    def begin_consensus(self) -> None:
        self.raise_mark(Mark.CONSENSUS, 2 * (self.step + 1))

    def end_consensus(self) -> None:
        self.marks[Mark.CONSENSUS] |= 1
        self.own_consensus = self.consensus_step

    @property
    def local_steps_from(self) -> int | None:
        """The earliest step that any replica has proposed."""
        return STEP_MAX - self.marks[Mark.LOCAL_STEPS] if self.marks[Mark.LOCAL_STEPS] else None

    def propose_local_steps(self, step: int) -> None:
        self.raise_mark(Mark.LOCAL_STEPS, STEP_MAX - step)
