"""Sums the weight decay of all optimizers, and notices steps that follow no update."""

from __future__ import annotations

import ctypes
import logging
from typing import Any, Sequence

from .._advice import ABOUT_MESH_CALLS
from .optimizers import Optimizers

_log = logging.getLogger("weightmesh")

# So many steps show whether most calls of `step` follow no update. The first ones do not count,
# because a GradScaler skips them.
_FIRST_STEP, _LAST_STEP = 17, 48
_SEEN_STEPS_MAX = 1024


class UpdateTracker:
    """The mesh has so many `tensors`."""

    def __init__(self, optimizers: Optimizers, tensors: int) -> None:
        self.sums_decay = False
        self._optimizers = optimizers
        self._decays = (ctypes.c_double * tensors)()
        self._steps = self._summed_at = self._version = 0
        self._updates: int | None = 0  # from _FIRST_STEP on; None: they are judged

    def watch(self) -> None:
        """Call it in each step, after Optimizers.watch."""
        self._steps += 1
        before = self._version
        self.note_versions()
        if self._updates is not None and self._steps >= _FIRST_STEP:
            has_updated = not self._optimizers.idle_steps or self._version != before
            self._count(self._updates + has_updated)

    def note_versions(self) -> None:
        """Call it when the mesh has raised them."""
        if self._updates is not None:
            self._version = sum(each.version() for each in self._optimizers.tracked)

    def decays(self, tensors: Sequence[Any], masters: Sequence[Any]) -> int | None:
        """weightmesh_weights.decay. `masters` has the float32 copy of each tensor, or None."""
        if self.sums_decay and self._steps > self._summed_at:
            self._add_decays(tensors, masters, self._steps - self._summed_at)
            self._summed_at = self._steps
        return ctypes.addressof(self._decays) if self.sums_decay else None

    def _add_decays(self, tensors: Sequence[Any], masters: Sequence[Any], steps: int) -> None:
        unobserved_steps = steps if self._optimizers.idle_steps >= steps else 0
        lost: dict[int, float] = {}
        for each in sorted(self._optimizers.tracked, key=lambda one: one.may_be_wrapper):
            for parameters, share in each.take_decays(unobserved_steps):
                for key in map(id, parameters):
                    known = lost.get(key, 0.0)
                    lost[key] = max(known, share) if each.may_be_wrapper else known + share
        for k, (value, master) in enumerate(zip(tensors, masters)):
            if master is not None:
                self._decays[k] += lost.get(id(master)) or lost.get(id(value), 0.0)
            elif value.element_size() > 2:  # half precision rounds the decay away
                self._decays[k] += lost.get(id(value), 0.0)

    def _count(self, updates: int) -> None:
        """A replayed CUDA graph shows no update at all, and is not judged."""
        self._updates, steps = updates, self._steps - _FIRST_STEP + 1
        if self._steps < _LAST_STEP or (updates < 2 and self._steps < _SEEN_STEPS_MAX):
            return
        self._updates = None
        if 2 <= updates <= 0.6 * steps:
            _log.warning(
                "only %d of %d calls of mesh.step() have followed an update of the weights. Each "
                "call counts as a step, and may exchange the model. With gradient accumulation, "
                "call it only after optimizer.step()",
                updates,
                steps,
                extra=ABOUT_MESH_CALLS,
            )
