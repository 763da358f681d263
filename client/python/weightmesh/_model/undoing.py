"""Notices an optimizer that overwrites the mixed weights from master weights of its own."""
from __future__ import annotations

import logging
import math

import torch

_log = logging.getLogger("weightmesh")

_SAMPLES = 4096
# A mix is undone if less than this share of its squared length is left at the next exchange.
_LEFT_MAX = 0.1
_TIMES = 5  # in a row


class Undoing:
    """Follows some values of the largest half-precision tensor from one exchange to the next."""

    def __init__(self):
        self._sample = self._before = self._mixed = None
        self._times = 0

    def watch(self, tensors) -> None:
        halves = [value for value in tensors if value.dtype in (torch.bfloat16, torch.float16)]
        self._sample = None
        if halves and self._times < _TIMES:
            sample = max(halves, key=torch.numel).detach()
            while sample.dim() > 1 and sample[0].numel() > _SAMPLES:
                sample = sample[0]
            self._sample = sample[:: sample.numel() // _SAMPLES + 1] if sample.dim() else sample

    def before_mix(self) -> None:
        if self._sample is None:
            return
        now = self._sample.float()
        if self._mixed is not None and (now.shape, now.device) == (self._before.shape, self._before.device):
            left = float((now - self._before).square().sum() / self._mixed)  # one wait for a GPU
            if math.isfinite(left):  # otherwise nothing was mixed
                self._times = self._times + 1 if left < _LEFT_MAX else 0
        self._mixed = None
        self._before = now
        if self._times == _TIMES:
            self._sample = None
            _log.warning(
                "the optimizer undoes what the mesh mixes, so this replica learns nothing from the "
                "others. If it keeps float32 copies of the parameters, give Mesh master_weights"
            )

    def after_mix(self) -> None:
        if self._sample is not None:
            self._mixed = (self._sample - self._before).square().sum()
