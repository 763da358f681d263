"""Decides which of a script's accesses to its weights are worth an average.

Under `weightmesh run --ddp` the machines have different weights between background syncs. An
*average* makes them equal, but stalls all machines while the model crosses the link. Evaluations
and saves need one. A moving average or a barrier in a logging function does not.

Two classes limit how often the machines average. AccessPatterns recognizes accesses that recur as a
part of the training loop. TimeBudget limits the time for those that need an average anyway.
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
# The count of repeats is capped, and a long gap halves it. So a hint that comes at random steps
# still counts as recurring after two long gaps in a row.
_REPEATS_MAX = 8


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

    last_update: int  # the number of optimizer updates at the last access
    repeats: int = 0  # how often the access has closely followed the one before
    previous_update: int | None = None  # `last_update` of the access before the last
    saved_update: int | None = None  # `last_update` of the latest access that a save has followed


class AccessPatterns:
    """Recognizes the lines that a script runs so often that they belong to its training loop."""

    def __init__(self) -> None:
        self._histories: dict[tuple[Access, Hashable], _History] = {}

    def recurs(self, access: Access, site: Hashable, update: int) -> bool:
        """Records an access, and returns whether it belongs to the training loop.

        `site` identifies the script's line, and `update` is the number of optimizer updates so far.
        A hint belongs to the loop if it comes every few updates. An explicit access must first come
        in consecutive updates.
        """
        history = self._histories.setdefault((access, site), _History(update))
        gap = update - history.last_update
        if gap > 0:
            history.previous_update = history.last_update
        history.last_update = update
        may_have_gaps = access == Access.HINT or history.repeats >= _REPEATS_MIN
        gap_max = _NEAR_UPDATES if may_have_gaps else 1
        if 0 < gap <= gap_max:
            history.repeats = min(history.repeats + 1, _REPEATS_MAX)
        elif gap > 0:
            halvings = max(gap // _NEAR_UPDATES, 1)  # the longer the gap, the more is forgotten
            history.repeats >>= halvings
        return history.repeats >= _REPEATS_MIN

    def on_save(self, since_update: int) -> None:
        """Resets the counts of the hints since `since_update`, because a save has followed them.

        The script may have copied the weights for the save at such a hint, so the hint must keep
        getting an average. A hint that already counts as recurring is left alone.
        """
        for (access, _), history in self._histories.copy().items():  # the caller may be any thread
            is_new = history.last_update >= since_update and history.repeats < _REPEATS_MIN
            if access == Access.HINT and is_new:
                history.repeats = 0
                history.saved_update = history.last_update

    def expects_save(self, access: Access, site: Hashable) -> bool:
        """Whether this rank has saved after the previous time that it made this recorded access."""
        history = self._histories[access, site]
        return history.saved_update is not None and history.saved_update == history.previous_update

    def on_expected_save(self, site: Hashable) -> None:
        """Resets the count of a recorded hint, because some rank expects to save after it.

        All ranks gather a sharded model, but only one writes it. The others must not come to ignore
        that gather, or they would copy their weights before the average.
        """
        self._histories[Access.HINT, site].repeats = 0


class TimeBudget:
    """A token bucket of seconds, which limits the time spent on frequent or costly averages."""

    _SHARE = 0.1  # the refill rate: averages may take this share of the wall-clock time
    # This much of each average is not charged, so a small model on a fast link gets all of them.
    _FREE_SECONDS = 0.1
    _CAPACITY_SECONDS = 5.0  # the most that can be saved up for a burst of averages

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
        """The seconds in the bucket at the time `now`. They are negative after a long average."""
        return min(self._seconds + self._SHARE * (now - self._counted_at), self._CAPACITY_SECONDS)

    def spend(self, began: float, ended: float) -> None:
        """Charges an average that has run between these two times."""
        self._seconds = self.remaining(began) - (ended - began) + self._FREE_SECONDS
        self._counted_at = ended
