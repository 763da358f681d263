"""Combines the observations of all optimizers of a model in each call of Mesh.step.

It sums the weight decay of each synced tensor. Under Mesh(local_steps="auto") the C library's
*outer optimizer* amplifies the replicas' averaged updates, and needs these sums to leave the decay
out.

It also warns if many calls of Mesh.step follow no update, as when a script with gradient
accumulation calls it for each micro-batch.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence

import torch

from ..._base.advice import ABOUT_MESH_CALLS
from .decay_sums import DecaySums, GroupDecay
from .optimizers import Optimizers

_log = logging.getLogger("weightmesh")

# The window of steps in which updates are counted. It skips the first 16, in which a GradScaler
# often skips updates.
_FIRST_STEP, _LAST_STEP = 17, 48
# If the window shows fewer than two updates, counting goes on up to this step.
_SEEN_STEPS_MAX = 1024
# The warning needs updates in at most this share of the steps. Accumulating two batches gives 0.5.
_UPDATE_SHARE_MAX = 0.6


class UpdateTracker:
    """`tensors` is the number of tensors that the Mesh syncs."""

    def __init__(self, optimizers: Optimizers, tensors: int) -> None:
        self.sums_decay = False  # set by the Mesh under "auto"
        self._optimizers = optimizers
        self._decays = DecaySums(tensors)
        self._steps = self._summed_at = 0  # the present step, and that of the last sum
        self._version = 0  # the sum of some parameters' autograd versions
        self._updates: int | None = 0  # counted from _FIRST_STEP on; None once the check is done

    def watch(self) -> None:
        """Call it in each Mesh.step, after Optimizers.watch."""
        self._steps += 1
        before = self._version
        self.note_versions()
        if self._updates is not None and self._steps >= _FIRST_STEP:
            has_updated = not self._optimizers.idle_steps or self._version != before
            self._count(self._updates + 1 if has_updated else self._updates)

    def stop_counting(self) -> None:
        """No warning about calls of Mesh.step will follow."""
        self._updates = None

    def note_versions(self) -> None:
        """Call it after a sync has raised the parameters' versions, so that this is no update."""
        if self._updates is not None:
            self._version = sum(each.version() for each in self._optimizers.tracked)

    def set_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        """Call it before `decays`, and whenever a tensor has been replaced or has moved."""
        self._decays.set_tensors(tensors)

    def decays(self, masters: Sequence[torch.Tensor | None] | None) -> int | None:
        """Returns the address of a C array with each tensor's summed decay; None if not wanted.

        `masters` has the optimizer's float32 copy of each tensor, if any tensor may have one.
        """
        if self.sums_decay and (steps := self._steps - self._summed_at) > 0:
            unobserved_steps = steps if self._optimizers.idle_steps >= steps else 0
            groups = [
                GroupDecay(ids, each.may_be_wrapper, share)
                for each in sorted(self._optimizers.tracked, key=lambda one: one.may_be_wrapper)
                for ids, share in each.take_decays(unobserved_steps)
            ]
            self._decays.add(groups, masters or ())
            self._summed_at = self._steps
        return self._decays.address if self.sums_decay else None

    def _count(self, updates: int) -> None:
        """Warns at the end of the window. A replayed CUDA graph shows no updates, and is exempt."""
        self._updates, steps = updates, self._steps - _FIRST_STEP + 1
        if self._steps < _LAST_STEP or (updates < 2 and self._steps < _SEEN_STEPS_MAX):
            return
        self._updates = None
        if 2 <= updates <= _UPDATE_SHARE_MAX * steps:
            _log.warning(
                "only %d of %d calls of mesh.step() have followed an update of the weights. Each "
                "call counts as a step, and may exchange the model. With gradient accumulation, "
                "call it only after optimizer.step()",
                updates,
                steps,
                extra=ABOUT_MESH_CALLS,
            )
