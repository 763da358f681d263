"""Finds an optimizer's float32 masters by their values, if the script has not declared them."""

from __future__ import annotations

import weakref
from typing import Any, Callable

import torch

_SAMPLES = 4096
# With tiny steps any copy rounds to its parameter. A master still does when this share has changed.
_CHANGED_SHARE_MIN = 0.05


class MasterSearch:
    def __init__(self) -> None:
        self.found: Callable[[Any], Any] | None = None  # as Mesh's master_weights
        self.of_donor: set[Any] = set()  # the names of entries that need no more proof
        self._first: dict[tuple[int, Any], torch.Tensor] = {}  # samples of parameters

    def may_be_master(self, optimizer: Any, parameter: torch.Tensor, name: Any) -> bool:
        """Of an entry of the parameter's state. Call it right after the optimizer's step."""
        value = _master(optimizer, parameter, name)
        if value is None or not value.to(parameter).equal(parameter):
            return False
        sample = parameter.reshape(-1)[:: parameter.numel() // _SAMPLES | 1].cpu().clone()
        first = self._first.setdefault((id(parameter), name), sample)
        changed = (first != sample).float().mean() if first.shape == sample.shape else 0
        if changed >= _CHANGED_SHARE_MIN or name in self.of_donor:
            reference = weakref.ref(optimizer)
            self.found = lambda each: _master(reference(), each, name)
        return True


def _master(optimizer: Any, parameter: torch.Tensor, name: Any) -> torch.Tensor | None:
    value = getattr(optimizer, "state", {}).get(parameter, {}).get(name)
    is_wider = type(value) is torch.Tensor and value.dtype == torch.float32
    is_half = parameter.dtype in (torch.bfloat16, torch.float16)
    return value if is_wider and is_half and value.shape == parameter.shape else None
