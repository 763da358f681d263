"""Lets the most trained weights win when a script loads its own checkpoint without a step.

When a run starts, all *replicas* (copies of the model) get the weights of the one with the highest
step. But such a script gives Mesh no `start_step`, so all would claim step 0, and an untrained
model could overwrite a trained one. The optimizer's step count shows which weights are trained. It
cannot become the run's step, because the script may count from 0 again, so it only ranks the
replicas.

A replica with a trained optimizer enters the run with SIGNAL_STEP. Any step above 0 makes the
starting replicas do the transfer in Handover.start. There the highest optimizer count wins, and the
run then begins at step 0.
"""

from __future__ import annotations

from typing import Any

from .._model.protocol import ModelWeights
from .._values.packing import checksum

SIGNAL_STEP = 1  # the lowest step above 0, so that any real step wins
TAKEN = "taken"  # the key for the winner's optimizer count in that transfer


class Pretrained:
    """A CPU copy of this replica's trained weights. `taken` is its optimizer's step count.

    The copy is needed because entering the run overwrites the weights, before the counts are
    compared.
    """

    def __init__(self, weights: ModelWeights, taken: int) -> None:
        self.taken = taken
        self._weights = weights
        # Only the synced ("mixed") tensors are overwritten. Of several processes, the first copies.
        everything, unsynced = weights.unmixed(with_mixed=True), weights.unmixed()
        synced = everything.keys() - unsynced.keys() if weights.holders.rank == 0 else ()
        self._kept = {name: everything[name].to("cpu", copy=True) for name in synced}

    def replaced(self) -> dict[str, Any]:
        """The saved tensors that entering the run has overwritten with other values, by name."""
        now = self._weights.unmixed(with_mixed=True)
        return {k: value for k, value in self._kept.items() if checksum(value) != checksum(now[k])}
