"""RestoredWeights: recognizes a backup that a script has restored from before the last average.

Under `weightmesh run --ddp`, `eval()` replaces each machine's weights by the average of all
machines. This common code would undo that, and lose the other machines' latest training:

    backup = copy.deepcopy(model.state_dict())
    evaluate(model)
    model.load_state_dict(backup)

The script may restore only some parameters, or change the backup with a clamp or a weight decay.
This module detects those cases, and backups.py repairs them.
"""

from __future__ import annotations

from typing import NamedTuple

import torch

from .weight_sample import WeightSample

# A clamp or a mask changes few elements, so a backup keeps more than this share of its old values.
_OLD_SHARE_MIN = 0.5
# Weights are near the old ones if they are so many times further from the average. A lower ratio
# would take other edits for a backup, and a higher one would miss a backup with a weight decay.
_DISTANCE_RATIO_MIN = 8


class RestoredWeights(NamedTuple):
    """Three samples of `parameters`, which the script has changed since the last average."""

    parameters: list[torch.Tensor]
    old: WeightSample  # just before the average
    averaged: WeightSample  # just after it
    now: WeightSample

    def outdated_parameters(self) -> list[torch.Tensor]:
        """The parameters that have exactly their values from before the average again."""
        # `distances` has one value for each parameter.
        is_old = (self.now.distances(self.old) == 0) & (self.now.distances(self.averaged) > 0)
        return [each for each, old in zip(self.parameters, is_old.tolist()) if old]

    def has_other_edits(self) -> bool:
        """Whether a parameter is neither averaged nor outdated."""
        edited = int(self.now.distances(self.averaged).count_nonzero())
        return edited > len(self.outdated_parameters())

    def has_mostly_old_elements(self) -> bool:
        """Whether most elements that the average has changed have their old values again."""
        return self.now.undone_share(self.old, self.averaged) > _OLD_SHARE_MIN

    def is_near_old_weights(self) -> bool:
        """True for a restored backup, also after a small edit of all elements, such as a decay."""
        from_old = self.now.edit_since(self.old).distance
        return _DISTANCE_RATIO_MIN * from_old < self.now.edit_since(self.averaged).distance

    def is_certain(self) -> bool:
        """Whether the weights are certainly a restored backup.

        Weights that are only near the old ones do not count, because they may be a moving average.
        """
        is_exact = bool(self.outdated_parameters()) and not self.has_other_edits()
        return is_exact or self.has_mostly_old_elements()
