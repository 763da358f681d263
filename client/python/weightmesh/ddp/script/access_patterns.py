"""Decides which of a script's accesses to its weights are worth an average.

Under `weightmesh run --ddp` the machines have different weights between background syncs. An
*average* makes them equal, but stalls all machines while the model crosses the link. Evaluations
and saves need one. A moving average or a barrier in a logging function does not.

AccessPatterns recognizes the *hints* that recur as a part of the training loop.
"""

from __future__ import annotations

import dataclasses
import enum
from collections.abc import Hashable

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
    """What is known about the hints from one line of the script."""

    last_update: int  # the number of optimizer updates at the last access
    repeats: int = 0  # how often the access has closely followed the one before
    previous_update: int | None = None  # `last_update` of the access before the last
    saved_update: int | None = None  # `last_update` of the latest access that a save has followed


class AccessPatterns:
    """Recognizes the lines that a script runs so often that they belong to its training loop.

    In each method, `site` identifies the script's line. `near_updates` is the longest gap between
    two accesses that counts as a repeat.
    """

    def __init__(self, near_updates: int = _NEAR_UPDATES) -> None:
        self._near_updates = near_updates
        self._histories: dict[Hashable, _History] = {}

    def recurs(self, site: Hashable, update: int) -> bool:
        """Records a hint, and returns whether it comes every few optimizer updates.

        `update` is the number of those so far.
        """
        history = self._histories.setdefault(site, _History(update))
        gap = update - history.last_update
        if gap > 0:
            history.previous_update = history.last_update
        history.last_update = update
        if 0 < gap <= self._near_updates:
            history.repeats = min(history.repeats + 1, _REPEATS_MAX)
        elif gap > 0:
            history.repeats >>= gap // self._near_updates  # a longer gap forgets more
        return history.repeats >= _REPEATS_MIN

    def on_save(self, since_update: int) -> None:
        """Resets the counts of the hints since `since_update`, because a save has followed them.

        The script may have copied the weights for the save at such a hint, so the hint must keep
        getting an average. A hint that already counts as recurring is left alone.
        """
        for history in self._histories.copy().values():  # the caller may be any thread
            if history.last_update >= since_update and history.repeats < _REPEATS_MIN:
                history.repeats = 0
                history.saved_update = history.last_update

    def expects_save(self, site: Hashable) -> bool:
        """Whether this rank has saved after the previous time that it made this recorded hint."""
        history = self._histories[site]
        return history.saved_update is not None and history.saved_update == history.previous_update

    def on_expected_save(self, site: Hashable) -> None:
        """Resets the count of a recorded hint, because some rank expects to save after it.

        All ranks gather a sharded model, but only one writes it. The others must not come to ignore
        that gather, or they would copy their weights before the average.
        """
        self._histories[site].repeats = 0
