"""Mesh(share_moments=True): gives Adam the second moments of all replicas.

Where replicas have different data, Adam blows up small gradients that another replica's large ones
should outweigh. As in Adafactor, only the means of each matrix's rows and columns travel.
"""

from __future__ import annotations

import logging
from typing import Any, Iterator

import torch

from .optimizers import Optimizers

_log = logging.getLogger("weightmesh")

# A late replica's moments may come alone, and must not make the steps of the others huge.
_SHRINK_MIN = 0.25
# A GradScaler skips the first steps, so the state may be missing until this one.
_WARNING_STEP = 64


class Moments:
    """The mesh mixes `means` like a running statistic."""

    def __init__(self, parameters: list[Any], optimizers: Optimizers) -> None:
        self._parameters, self._optimizers, self._steps = parameters, optimizers, 0
        self._sizes = [sum(_shape(each)) for each in parameters]
        self.means = parameters[0].new_zeros(sum(self._sizes), dtype=torch.float32)
        self._measured = self.means.clone()

    def measure(self) -> None:
        """Call it before the exchange of a step."""
        self._steps += 1
        found = list(self._moments())
        for moment, means, _ in found:
            matrix = moment.reshape(_shape(moment)).float()
            means.copy_(torch.cat([matrix.mean(1), matrix.mean(0)]))
        self._measured.copy_(self.means)
        if not found and self._steps == _WARNING_STEP:
            _log.warning(
                "share_moments has no effect: no optimizer keeps `exp_avg_sq` for the model's "
                "parameters, as torch.optim.Adam and AdamW do"
            )

    def follow(self) -> None:
        """Call it afterwards. A moment shrinks by a factor and grows by a sum, as it may be 0."""
        for moment, means, measured in self._moments():
            old, new = _estimate(measured, moment), _estimate(means, moment)
            factor = (new / old).clamp_(_SHRINK_MIN, 1).masked_fill_(new == 0, 1)
            moment.mul_(factor).add_(new.sub_(old).clamp_(min=0))

    def _moments(self) -> Iterator[tuple[Any, Any, Any]]:
        states = [getattr(each.optimizer(), "state", {}) for each in self._optimizers.in_use()]
        parts = self.means.split(self._sizes), self._measured.split(self._sizes)
        for parameter, means, measured in zip(self._parameters, *parts):
            for state in reversed(states):
                moment = state.get(parameter, {}).get("exp_avg_sq")
                if type(moment) is torch.Tensor and moment.shape == parameter.shape:
                    yield moment, means, measured
                    break


def _shape(value: Any) -> tuple[int, int]:
    rows = len(value) if value.dim() else 1
    return rows, value.numel() // rows


def _estimate(means: Any, moment: Any) -> Any:
    rows, columns = means.to(moment.device).split(_shape(moment))
    return torch.outer(rows / (rows.mean() + 1e-37), columns).reshape(moment.shape)
