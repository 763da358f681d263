"""Pretrained: a founder's weights that an optimizer has trained, although the script gave no step.

The optimizer's count cannot be the run's step, because the script may count from 0. So it only
ranks the founders. Such a founder enters with SIGNAL_STEP, which makes all founders meet in the
transfer of Handover.start. There the highest count wins, and the run begins with step 0.
"""

from __future__ import annotations

from typing import Any

from .packing import checksum

SIGNAL_STEP = 1
TAKEN = "taken"  # in the record of that transfer: the winner's count


class Pretrained:
    """Keeps a copy in host memory, because the entry gives all founders the weights of one."""

    def __init__(self, weights: Any, taken: int) -> None:
        self.taken = taken
        self._weights = weights
        values, unmixed = weights.unmixed(with_mixed=True), weights.unmixed()
        mixed = values.keys() - unmixed.keys() if weights.holders.rank == 0 else ()
        self._kept = {name: values[name].to("cpu", copy=True) for name in mixed}

    def replaced(self) -> dict[str, Any]:
        """The trained values that the model no longer has. In a group only rank 0 has any."""
        now = self._weights.unmixed(with_mixed=True)
        return {k: value for k, value in self._kept.items() if checksum(value) != checksum(now[k])}
