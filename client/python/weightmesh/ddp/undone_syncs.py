"""UndoneSyncs: notices a script that overwrites every sync with weights that it keeps elsewhere.

Under `weightmesh run --ddp` a *sync* adds the other machines' training to this machine's weights.
A script may update a copy of the weights, and assign that to the parameters in each step. Each
machine then trains alone. master_copies.py finds such copies in an optimizer's parameter groups,
but a script can keep them anywhere. So this class looks at the effect, element by element:

    before the sync   after it   one step later
         0.500          0.520        0.521        kept
         0.500          0.520        0.501        undone

The caller passes samples of the weights to `on_sync` in each step, and then reads `is_suspected`
and `is_certain`.
"""

from __future__ import annotations

import math

import torch

from .weight_sample import WeightSample

# An element is undone if the sync has moved it so many times as far as is left a step later, and
# as a step without a sync moves it. Training that just pulls the other way fails the second test.
_RATIO_MIN = 4
# The share of undone elements is measured over this many changed ones, from this many syncs.
_ELEMENTS_MIN, _SYNCS_MIN = 256, 4
# Ordinary training has a share of a few percent, and a rollback raises only one share. So a few
# high ones in a row are suspicious.
_SUSPICIOUS_SHARE, _SUSPICIOUS_COUNT = 0.25, 3
# Certainty takes so much longer that all machines have a suspicion by then, even those that are
# behind by as many steps as the step barrier allows.
_CERTAIN_SHARE, _CERTAIN_COUNT = 0.5, 7
# In a smaller model, one gradient step may well take back a sync in all directions at once.
_SAMPLE_SIZE_MIN = 16


class UndoneSyncs:
    """The evidence on one rank."""

    def __init__(self) -> None:
        self._last_sync: tuple[WeightSample, WeightSample] | None = None  # before and after it
        # How far each element has moved in the last step; infinite if that had a sync.
        self._step_sizes = torch.empty(0, device="cpu")
        self._syncs = self._changed = self._undone = 0  # counts for the next share
        self._suspicious_count = self._certain_count = 0  # of high shares in a row

    @property
    def is_suspected(self) -> bool:
        return self._suspicious_count >= _SUSPICIOUS_COUNT

    @property
    def is_certain(self) -> bool:
        return self._certain_count >= _CERTAIN_COUNT

    def on_sync(self, before: WeightSample, after: WeightSample, may_have_undone: bool) -> None:
        """Takes the weights around this step's sync, which may have changed nothing.

        `may_have_undone` is false if only PyTorch's own optimizers have changed the weights since
        the last call. They add to the weights, so only a steep loss can have taken a sync back.
        """
        last_sync, self._last_sync = self._last_sync, (before, after)
        if last_sync is not None and may_have_undone:
            self._compare(last_sync[0].values, last_sync[1].values, before.values)

    def _compare(self, old: torch.Tensor, synced: torch.Tensor, now: torch.Tensor) -> None:
        """Counts the elements that went from `old` to `synced`, and those that are back `now`."""
        if len(now) < _SAMPLE_SIZE_MIN or len(now) != len(old):  # a parameter may be resized
            return
        if len(self._step_sizes) != len(now):
            self._step_sizes = torch.full_like(now, math.inf)
        change, left = (synced - old).abs(), (now - old).abs()
        noise = left.maximum(self._step_sizes)
        self._step_sizes = left.masked_fill(change > 0, math.inf)
        is_changed = (change > 0) & ~_is_pinned(now)
        # Weights that are exactly back have converged, whereas a trained copy keeps moving.
        if not left[is_changed].any():
            return
        is_undone = is_changed & (change > _RATIO_MIN * noise)
        self._syncs += 1
        self._changed += int(is_changed.sum())
        self._undone += int(is_undone.sum())
        if self._syncs >= _SYNCS_MIN and self._changed >= _ELEMENTS_MIN:
            share = self._undone / self._changed
            self._suspicious_count = self._suspicious_count + 1 if share > _SUSPICIOUS_SHARE else 0
            self._certain_count = self._certain_count + 1 if share > _CERTAIN_SHARE else 0
            self._syncs = self._changed = self._undone = 0


def _is_pinned(values: torch.Tensor) -> torch.Tensor:
    """The elements that a mask or a clamp seems to hold: zeros, and equally large neighbours."""
    sizes = values.abs()
    return (sizes == 0) | (sizes == sizes.roll(1)) | (sizes == sizes.roll(-1))
