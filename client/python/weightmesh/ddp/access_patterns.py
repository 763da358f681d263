"""Decides which of a script's accesses to its weights are worth an average.

An average stalls all machines while the model crosses the link. Evaluations and saves need one.
A moving average, self-conditioning or a barrier in a logging function does not.
"""

from __future__ import annotations

import dataclasses
import enum
from typing import Hashable

# A hint that comes again within so many updates belongs to the training. Scripts often update a
# moving average or log in every tenth step, and they rarely evaluate that often.
_NEAR_UPDATES = 16
# One repeat is not enough, because a script's last evaluation may follow a regular one closely.
_REPEATS_MIN = 2
_REPEATS_MAX = 8  # a hint at random steps stays free through two long gaps in a row


class Access(enum.Enum):
    """How a script touches its weights. The values are for messages.

    A hint may or may not need the average. All other accesses are *explicit*, and do need it.
    """

    HINT = "a read of the weights"  # state_dict(), a barrier, no_grad in training mode
    EVALUATION = "the evaluation"
    SAVE = "the save"
    COLLECTIVE = "the collective"  # that writes into parameters
    END = "the end of the training"


@dataclasses.dataclass
class _History:
    """What is known about the accesses from one line of the script."""

    last_update: int
    repeats: int = 0


class AccessPatterns:
    """Recognizes the lines that a script runs so often that they are a part of its training
    loop."""

    def __init__(self) -> None:
        self._histories: dict[tuple[Access, Hashable], _History] = {}

    def recurs(self, access: Access, site: Hashable, update: int) -> bool:
        """Records an access after so many optimizer updates. Returns whether it is a part of the
        training loop: a hint every few updates, or an explicit access in consecutive ones."""
        history = self._histories.setdefault((access, site), _History(update))
        gap, history.last_update = update - history.last_update, update
        may_have_gaps = access == Access.HINT or history.repeats >= _REPEATS_MIN
        if 0 < gap <= (_NEAR_UPDATES if may_have_gaps else 1):
            history.repeats = min(history.repeats + 1, _REPEATS_MAX)
        elif gap > 0:
            history.repeats >>= max(gap // _NEAR_UPDATES, 1)
        return history.repeats >= _REPEATS_MIN

    def on_save(self, since_update: int) -> None:
        """Forgets the repeats of the hints since that update, because a save has followed them.

        Such a hint must keep its average, because the script may copy the weights between the two.
        """
        for (access, _), history in self._histories.copy().items():  # the caller may be any thread
            is_new = history.last_update >= since_update and history.repeats < _REPEATS_MIN
            if access == Access.HINT and is_new:
                history.repeats = 0


class TimeBudget:
    """A token bucket of seconds, for the averages of explicit accesses that recur."""

    _SHARE = 0.1  # of the time
    _FREE_SECONDS = 0.1  # of each average, so that a small model on a fast link gets all of them
    _CAPACITY_SECONDS = 5.0

    def __init__(self) -> None:
        self._seconds, self._counted_at = self._CAPACITY_SECONDS, 0.0
        self._refused_step = -1

    def allows(self, step: int, now: float) -> bool:
        """Returns whether there is time for an average. A refusal holds for the whole step.

        Each rank has its own clock. If this rank's budget recovered within a step, its later
        request, perhaps with swapped weights, would be paired with another rank's earlier one.
        """
        if self.remaining(now) < 0:
            self._refused_step = step
        return step != self._refused_step

    def remaining(self, now: float) -> float:
        return min(self._seconds + self._SHARE * (now - self._counted_at), self._CAPACITY_SECONDS)

    def spend(self, began: float, ended: float) -> None:
        self._seconds = self.remaining(began) - (ended - began) + self._FREE_SECONDS
        self._counted_at = ended
