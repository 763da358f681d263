"""Detects float32 master weights in an optimizer's state, if the script has not declared them.

With half-precision parameters, some optimizers keep a float32 copy and overwrite the parameter from
it in each step. That would undo every sync, so the copy must be synced instead. A state entry is
recognized as such a master if it keeps rounding to its parameter while the parameter changes.
"""

from __future__ import annotations

import weakref
from typing import Callable
from collections.abc import Hashable

import torch

from .states import states_of

_SAMPLES = 4096  # elements per parameter, which is plenty to measure the share below
# While updates are tiny, even a copy of the initial weights rounds to its parameter. So the proof
# needs this share of the parameter's elements to have changed.
_CHANGED_SHARE_MIN = 0.05


class MasterSearch:
    """Collects the evidence over several steps. `found` is set once it is conclusive."""

    def __init__(self) -> None:
        # A function from a parameter to its master, like Mesh's argument `master_weights`.
        self.found: Callable[[torch.Tensor], torch.Tensor | None] | None = None
        # The names of state entries that the replica which sent us its state knows as masters.
        self.of_donor: set[Hashable] = set()
        # The first sample of each parameter.
        self._first: dict[tuple[int, Hashable], torch.Tensor] = {}

    def may_be_master(
        self, optimizer: torch.optim.Optimizer, parameter: torch.Tensor, name: Hashable
    ) -> bool:
        """Whether the entry `name` of the parameter's optimizer state rounds to the parameter.

        Call it right after an optimizer step. It sets `found` if the parameter has also changed
        enough.
        """
        value = _master(optimizer, parameter, name)
        if value is None or not value.to(parameter).equal(parameter):
            return False
        stride = (parameter.numel() // _SAMPLES) | 1  # odd, so that it is never 0
        sample = parameter.reshape(-1)[::stride].cpu().clone()
        first = self._first.setdefault((id(parameter), name), sample)
        changed = (first != sample).float().mean() if first.shape == sample.shape else 0
        if changed >= _CHANGED_SHARE_MIN or name in self.of_donor:
            reference = weakref.ref(optimizer)
            self.found = lambda each: _master(reference(), each, name)
        return True


def _master(
    optimizer: torch.optim.Optimizer | None, parameter: torch.Tensor, name: Hashable
) -> torch.Tensor | None:
    """That state entry, if its dtype and shape are those of a master for this parameter."""
    value = states_of(optimizer).get(parameter, {}).get(name)
    is_wider = type(value) is torch.Tensor and value.dtype == torch.float32
    is_half = parameter.dtype in (torch.bfloat16, torch.float16)
    return value if is_wider and is_half and value.shape == parameter.shape else None
