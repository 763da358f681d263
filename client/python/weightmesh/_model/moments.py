"""Averages Adam's second moments across replicas whose data differs.

Adam divides a gradient by its recent size. So when replicas see different classes or languages, one
replica's small gradient counts as much as another's large one, which under DDP would outweigh it.
Common second moments remove that bias. As in Adafactor, a tensor's moments are summarized by their
row and column means. Those lie in one small buffer, which the Mesh syncs like a running statistic.

Every few steps a replica compares the means that it has written with what the syncs have made of
them. At first it does so only for two *probes*, the model's first and last matrix, and leaves Adam
alone. Once the probes differ, all replicas share all moments until the run ends. Replicas that read
the same kind of data never get there, and would learn a little less with shared moments.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import logging
from typing import Iterator, NamedTuple, cast

import torch

from .._state.values import local_part
from .optimizers import Optimizers

_log = logging.getLogger("weightmesh")

# The buffer begins with two values: whether the replica shares, and the distance of its probes.
_HEADER = 2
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
_SHARING_STEPS_MAX, _PROBING_STEPS_MAX = 16, 256
# The data differs if the replicas' mean distance exceeds this twice in a row. Replicas with their
# own classes have about 1, and replicas that read one sequence each of the same text about 0.6.
_DISTANCE_MAX = 0.7
# A look shrinks a row or a column to no less than this share. The moments of a replica that has
# just joined may be the only ones to arrive, and must not make the others' updates huge.
_SHRINK_MIN = 0.5


class _Place(NamedTuple):
    """Where a parameter's means lie in the buffer."""

    parameter: torch.Tensor
    rows: slice
    columns: slice


class Moments:
    """`means` is the buffer. With `always`, the replica shares its moments from the start."""

    def __init__(
        self, parameters: list[torch.Tensor], optimizers: Optimizers, always: bool
    ) -> None:
        self.is_sharing, self._optimizers = always, optimizers
        self._places: list[_Place] = []
        end, device = _HEADER, None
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
        sharing, distance = self.means[:_HEADER].tolist()
        did_differ, self._did_differ = self._did_differ, distance > _DISTANCE_MAX
        if not self.is_sharing and (sharing > 0 or (did_differ and self._did_differ)):
            _log.info("the replicas' data differs, so they share Adam's second moments")
            self.is_sharing = True
        found, own_distance = list(self._moments()), distance
        if not self.is_sharing:
            matrices = [each for each in found if each[0].parameter.dim() > 1]
            found = matrices[:1] + matrices[1:][-1:]
            own_distance = max((self._distance(place) for place, _ in found), default=distance)
        for place, moment in found:
            # Until most replicas fill the buffer, its means are too low.
            if sharing > 0.75 and self._written is not None:
                _follow(moment, self._written, self.means, place)
            _measure(moment, self.means, place)
        self.means[0], self.means[1] = self.is_sharing, own_distance
        self.means.nan_to_num_(0, 0, 0)  # the library would take NaN for a fault of the weights
        self._written = self.means.clone()

    def _distance(self, place: _Place) -> float:
        """How far the syncs have moved the rows that this replica has written, relative to them."""
        if self._written is None or not (own := self._written[place.rows]).any():
            return 0
        common = self.means[place.rows]
        return float((own - common).abs().sum() / common.sum())

    def _moments(self) -> Iterator[tuple[_Place, torch.Tensor]]:
        """Yields the second moments that exist, as views with two dimensions or more."""
        states = [each.state for each in reversed(self._optimizers.alive())]  # the newest counts
        for place in self._places:
            found = (each.get(place.parameter, {}).get("exp_avg_sq") for each in states)
            moment = next((local_part(each) for each in found if each is not None), None)
            # A subclass, such as 8-bit moments, may hold its values in any form.
            if type(moment) is torch.Tensor and moment.shape == local_part(place.parameter).shape:
                yield place, torch.atleast_1d(moment).unsqueeze(-1)


def _measure(moment: torch.Tensor, means: torch.Tensor, place: _Place) -> None:
    rows, columns = moment.mean(tuple(range(1, moment.dim()))), moment.mean(0).flatten()
    for values, target in (rows, means[place.rows]), (columns, means[place.columns]):
        target.copy_(_resized(values.float(), len(target), "area"))


def _follow(moment: torch.Tensor, own: torch.Tensor, common: torch.Tensor, place: _Place) -> None:
    """Moves the moment's rank-1 estimate from `own` means to `common` ones, without a copy of it.

    A decrease is applied as a factor, so that moments stay positive. An increase is added, because
    a moment may be 0.
    """
    old_rows, old_columns = _factors(own, place, moment)
    rows, columns = _factors(common, place, moment)
    rows, columns = _bounded(rows, old_rows), _bounded(columns, old_columns)
    kept_rows, kept_columns = rows.minimum(old_rows), columns.minimum(old_columns)
    moment.mul_((kept_rows / old_rows).nan_to_num_(1))
    moment.mul_((kept_columns / old_columns).nan_to_num_(1))
    moment.addcmul_(rows - kept_rows, columns).addcmul_(kept_rows, columns - kept_columns)


def _factors(
    means: torch.Tensor, place: _Place, moment: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Two tensors whose product, with broadcasting, is Adafactor's estimate of the moment."""
    rows = _resized(means[place.rows], len(moment), "nearest").to(moment.device)
    columns = _resized(means[place.columns], moment[0].numel(), "nearest").to(moment.device)
    columns = (columns / columns.mean()).nan_to_num_(0)
    return rows.view(-1, *[1] * (moment.dim() - 1)), columns.view(moment.shape[1:])


def _bounded(new: torch.Tensor, old: torch.Tensor) -> torch.Tensor:
    """A new value of 0 means that the replica which sends the buffer has no such moment."""
    return torch.where(new > 0, new.maximum(_SHRINK_MIN * old), old)


def _resized(values: torch.Tensor, size: int, mode: str) -> torch.Tensor:
    resized = torch.nn.functional.interpolate(values.view(1, 1, -1), size, mode=mode)
    return cast(torch.Tensor, resized).view(-1)
