"""Implements Mesh(share_moments=True), which averages Adam's second moments across replicas.

When replicas have different data, Adam scales up small gradients on one replica that large ones on
another should outweigh. Sharing the second moments corrects that. As in Adafactor, only the row and
column means of each matrix are sent.

In each step the Mesh calls `measure`, then syncs `means` with the other replicas, and calls
`follow`.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import logging
from typing import Iterator

import torch

from .optimizers import Optimizers

_log = logging.getLogger("weightmesh")

# One sync shrinks a moment to no less than this share. The moments of a replica that has just
# joined may be the only ones to arrive, and must not make the others' updates huge.
_SHRINK_MIN = 0.25
# The step at which missing moments are reported. It is late, because a GradScaler skips the first
# steps.
_WARNING_STEP = 64


class Moments:
    """`means` holds the row and column means of all parameters. It is synced like a buffer."""

    def __init__(self, parameters: list[torch.Tensor], optimizers: Optimizers) -> None:
        self._parameters, self._optimizers, self._steps = parameters, optimizers, 0
        self._sizes = [sum(_shape(each)) for each in parameters]
        self.means = parameters[0].new_zeros(sum(self._sizes), dtype=torch.float32)
        self._measured = self.means.clone()  # `means` before the sync

    def measure(self) -> None:
        """Fills `means` from the optimizer's state. Call it before the sync in each step."""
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
        """Applies the change in `means` to the optimizer's state. Call it after the sync.

        A decrease is applied as a factor, so that moments stay positive. An increase is added,
        because a moment may be 0.
        """
        for moment, means, measured in self._moments():
            old, new = _estimate(measured, moment), _estimate(means, moment)
            factor = (new / old).clamp_(_SHRINK_MIN, 1).masked_fill_(new == 0, 1)
            increase = new.sub_(old).clamp_(min=0)
            moment.mul_(factor).add_(increase)

    def _moments(self) -> Iterator[tuple[torch.Tensor, torch.Tensor, torch.Tensor]]:
        """Yields each parameter's second moment, with its slices of `means` and `_measured`."""
        states = [getattr(each.optimizer(), "state", {}) for each in self._optimizers.in_use()]
        parts = self.means.split(self._sizes), self._measured.split(self._sizes)
        for parameter, means, measured in zip(self._parameters, *parts):
            for state in reversed(states):  # the newest optimizer counts
                moment = state.get(parameter, {}).get("exp_avg_sq")
                if type(moment) is torch.Tensor and moment.shape == parameter.shape:
                    yield moment, means, measured
                    break


def _shape(value: torch.Tensor) -> tuple[int, int]:
    """The rows and columns of the tensor, seen as a matrix."""
    rows = len(value) if value.dim() else 1
    return rows, value.numel() // rows


def _estimate(means: torch.Tensor, moment: torch.Tensor) -> torch.Tensor:
    """Adafactor's rank-1 estimate of the moment from its row and column means."""
    rows, columns = means.to(moment.device).split(_shape(moment))
    # The tiny term avoids a division by 0.
    return torch.outer(rows / (rows.mean() + 1e-37), columns).reshape(moment.shape)
