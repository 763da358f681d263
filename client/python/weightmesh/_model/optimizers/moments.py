"""Averages Adam's second moments across replicas whose data differs.

Adam divides a gradient by its recent size. So when replicas see different classes or languages, one
replica's small gradient counts as much as another's large one, which under DDP would outweigh it.
Common second moments remove that bias. As in Adafactor, a tensor's moments are estimated from their
row and column means. Those lie in one small buffer, which the Mesh syncs like a running statistic.

Every few steps a replica takes a *look*: it compares what it has written into the buffer with what
the syncs have made of that. At first the buffer holds only a few of Adam's updates (directions.py).
Once those show that the data differs, all replicas share all moments until the run ends. Replicas
that read the same kind of data never get there, and would learn a little less with shared moments.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import logging
from typing import NamedTuple
from collections.abc import Container, Iterator

import torch

from ..._values.values import local_part
from .directions import SAMPLES, Directions, adam_state
from .optimizers import Optimizers

_log = logging.getLogger("weightmesh")

# The buffer begins with whether the replica shares, and how far its updates are from the others'.
# The samples of its updates follow, and then the means.
_HEADER = 2
_UPDATES = slice(_HEADER, _HEADER + SAMPLES)
# Neighbouring rows or columns share a mean, so that a tensor sends at most one value in each
# direction for this many weights. The means then add under 2 % to the traffic.
_WEIGHTS_PER_MEAN, _MEANS_MIN = 2048, 16
# A model with few tensors may divide this many among them, which is 2 kB in each direction.
_MODEL_MEANS_MIN = 512
# Each row of the last layer belongs to a class, so that layer may send this many in any case.
_CLASSES_MIN = 1024
# Two looks are at least so many syncs apart, so that the buffer has been averaged in between.
_SYNCS_MIN = 2
# A look waits for the GPU, so looks get rarer as the run goes on, up to these numbers of steps.
_SHARING_STEPS_MAX, _PROBING_STEPS_MAX = 8, 256
# A look shrinks a moment to no less than this share, so that no update becomes huge. The estimate
# may be far too low for one weight, or only the moments of a new replica may have arrived.
_SHRINK_MIN = 0.5


class _Place(NamedTuple):
    """Where a parameter's means lie in the buffer."""

    parameter: torch.Tensor
    rows: slice
    columns: slice


class Moments:
    """`means` is the buffer. With `always`, the replica shares its moments from the start.

    `tables` has the ids of the embeddings and output layers among the parameters.
    """

    def __init__(
        self,
        parameters: list[torch.Tensor],
        tables: Container[int],
        optimizers: Optimizers,
        always: bool,
    ) -> None:
        self._directions = Directions(parameters, tables, optimizers)
        self.is_sharing, self._optimizers = always, optimizers
        self._places: list[_Place] = []
        end, device = _UPDATES.stop, None
        limit_min = max(_MEANS_MIN, _MODEL_MEANS_MIN // len(parameters))
        last_matrix = max((k for k, each in enumerate(parameters) if each.dim() > 1), default=0)
        for k, parameter in enumerate(parameters):
            value = local_part(parameter)
            count = len(value) if value.dim() else 1
            limit = max(limit_min, value.numel() // _WEIGHTS_PER_MEAN)
            rows_limit = max(limit, _CLASSES_MIN) if k >= last_matrix else limit
            rows = slice(end, end + min(count, rows_limit))
            columns = slice(rows.stop, rows.stop + min(value.numel() // count, limit))
            self._places.append(_Place(parameter, rows, columns))
            end, device = columns.stop, value.device
        self.means = torch.zeros(end, dtype=torch.float32, device=device)
        self._written: torch.Tensor | None = None  # `means` as the last look has left it
        self._steps = self._last_look = 0
        self._did_differ = False

    def after_step(self, sync_interval: int, was_replaced: bool) -> None:
        """`was_replaced` says that the step has replaced the model, and so the buffer."""
        self._steps += 1
        if was_replaced:
            self._written = None
        is_alert = self.is_sharing or self._did_differ
        interval = min(self._steps // 8, _SHARING_STEPS_MAX if is_alert else _PROBING_STEPS_MAX)
        interval = max(interval, _SYNCS_MIN * max(sync_interval, 2))
        if self._steps - self._last_look >= interval:
            self._last_look = self._steps
            with torch.no_grad():
                self._look()

    def _look(self) -> None:
        sharing, disagreement = self.means[:_HEADER].tolist()
        # Until most replicas fill the buffer, its means are too low.
        written = self._written if self.is_sharing and sharing > 0.75 else None
        did_differ, self._did_differ = self._did_differ, disagreement > 1
        if not self.is_sharing and (sharing > 0 or (did_differ and self._did_differ)):
            _log.info("the replicas' data differs, so they share Adam's second moments")
            self.is_sharing = True
        if self.is_sharing:
            for place, moment in self._moments():
                if written is not None:
                    _follow(moment, written, self.means, place)
                _measure(moment, self.means, place)
        else:
            if self._written is not None:
                own, common = self._written[_UPDATES], self.means[_UPDATES]
                self.means[1] = self._directions.disagreement(own, common)
            self._directions.sample(out=self.means[_UPDATES])
        self.means[0] = self.is_sharing
        self.means.nan_to_num_(0, 0, 0)  # the library would take NaN for a fault of the weights
        self._written = self.means.clone()

    def _moments(self) -> Iterator[tuple[_Place, torch.Tensor]]:
        """Yields the second moments that exist, as views with two dimensions or more."""
        for place in self._places:
            if state := adam_state(self._optimizers, place.parameter):
                yield place, torch.atleast_1d(state.second_moment).unsqueeze(-1)


def _marginals(moment: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """The means of the rows, and those of the columns."""
    return moment.mean(tuple(range(1, moment.dim()))).float(), moment.mean(0).flatten().float()


def _measure(moment: torch.Tensor, means: torch.Tensor, place: _Place) -> None:
    for values, target in zip(_marginals(moment), (means[place.rows], means[place.columns])):
        target.copy_(_resized(values, len(target), "area"))


def _follow(moment: torch.Tensor, own: torch.Tensor, common: torch.Tensor, place: _Place) -> None:
    """Replaces the moment with Adafactor's estimate, from means that the syncs have moved from
    `own` to `common`.

    To move only the means would not do. The entries in which this replica's gradients are large
    would stay larger than the other replicas', and that is most of the bias.
    """
    rows, columns = (
        _moved(values, own[part], common[part])
        for values, part in zip(_marginals(moment), (place.rows, place.columns))
    )
    estimate = torch.outer(rows, columns / columns.mean()).nan_to_num_(0, 0).view(moment.shape)
    # After an overflow there is no estimate, and the moment must not shrink in every look.
    moment.mul_(torch.where(columns.sum().isfinite(), _SHRINK_MIN, 1.0))
    torch.maximum(moment, estimate, out=moment)


def _moved(values: torch.Tensor, old: torch.Tensor, new: torch.Tensor) -> torch.Tensor:
    """Applies a change of pooled means to the values themselves.

    A decrease is a factor, so that they stay positive. An increase is added, because a value may be
    0. A new mean of 0 says that the replica which sends the buffer has no such moment.
    """
    old, new = (_resized(each, len(values), "nearest").to(values.device) for each in (old, new))
    return torch.where((new > 0) & (new < old), values * (new / old), values + (new - old).relu())


def _resized(values: torch.Tensor, size: int, mode: str) -> torch.Tensor:
    return torch.nn.functional.interpolate(values.view(1, 1, -1), size, mode=mode).view(-1)
