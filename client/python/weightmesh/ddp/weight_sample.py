"""WeightSample: a few elements of each trained parameter, at one moment.

Only values show every change, because a write through `.data` leaves no other trace.
"""

from __future__ import annotations

import functools
import operator
from typing import Sequence

import torch

from .._model.samples import Samples
from .._state.packing import checksum
from .votes import Edit

# Lookahead usually goes half of the way back. To go all the way is to swap in its slow weights.
_PULL_MAX = 0.9
_PULL_TOLERANCE = 0.02  # of an element's change, besides the rounding of its type


def _determinants(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
    return first * second.roll(1) - first.roll(1) * second


class WeightSample:
    """To take a sample waits for no GPU, but to compare it does."""

    def __init__(self, parts: list[torch.Tensor], owners: torch.Tensor, traces: list[int]) -> None:
        self._parts = parts
        self._owners = owners  # for each element, the number of its parameter
        self._traces = traces  # the address and the version counter of each parameter

    @functools.cached_property
    def _values(self) -> torch.Tensor:
        return torch.cat([each.cpu().double() for each in self._parts]).nan_to_num(0, 0, 0)

    @property
    def digest(self) -> str | None:
        return checksum(self._values)

    def equals(self, other: WeightSample) -> bool:
        return other is self or torch.equal(self._values, other._values)

    def distances(self, other: WeightSample) -> torch.Tensor:
        """The Euclidean distance within each parameter."""
        return torch.bincount(self._owners, self._difference(other).square()).sqrt()

    def edit_since(self, earlier: WeightSample) -> Edit:
        if self.equals(earlier):
            return Edit()
        difference = self._difference(earlier)
        writes = sum(map(operator.ne, self._traces, earlier._traces))
        return Edit(float(difference.ne(0).double().mean()), float(difference.norm()), writes)

    def explain_edit(self, earlier: WeightSample, slow_weights: WeightSample) -> Edit:
        """As `edit_since`, with the residual after a decay and a pull towards `slow_weights`."""
        edit = self.edit_since(earlier)
        if not edit.share or len({len(x._values) for x in (self, earlier, slow_weights)}) > 1:
            return edit
        residual = self._residual(earlier, slow_weights._difference(earlier))
        return edit._replace(
            residual_share=len(residual) / len(self._values),
            residual_distance=float(residual.norm()),
        )

    def _residual(self, earlier: WeightSample, way: torch.Tensor) -> torch.Tensor:
        """The changes that are not `pull * way + decay * old`. Each two neighbours determine these
        factors, and the medians ignore the elements that a clamp or a mask has touched."""
        change = self._difference(earlier)
        change, way, old = torch.stack([change, way, earlier._values])[:, change != 0]
        pull = (_determinants(change, old) / _determinants(way, old)).nanmedian()
        rest = change - pull.nan_to_num(0).clamp(0, _PULL_MAX) * way
        rest -= (rest / old).nanmedian() * old
        rounding = max(torch.finfo(each.dtype).eps for each in self._parts) * old.abs()
        rounding = rounding.minimum(change.abs() / 2)
        is_explained = rest.abs() <= _PULL_TOLERANCE * change.abs() + rounding
        return torch.masked_select(change, ~is_explained)

    def change_beyond_decay(self, earlier: WeightSample) -> float:
        """The median of the changed elements, so it ignores a clamp, too."""
        if not (change := self._difference(earlier)).any():
            return 0
        change, new = torch.stack([change, self._values])[:, change != 0]
        rest = change - (change / new).median().nan_to_num(0, 0, 0) * new
        return float(rest.abs().median())

    def undone_share(self, before: WeightSample, after: WeightSample) -> float:
        """Of the elements that are not equal in all three, the share with the value of `before`.
        Zeros do not count, because a pruning mask may have set them."""
        is_old, is_new = self._difference(before) == 0, self._difference(after) == 0
        counts = ~(is_old & is_new) & (self._values != 0)
        return int((is_old & counts).sum()) / max(int(counts.sum()), 1)

    def _difference(self, other: WeightSample) -> torch.Tensor:
        is_comparable = len(self._values) == len(other._values)  # unless a parameter was resized
        return self._values - other._values if is_comparable else self._values


class WeightSampler:
    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._addresses: list[int] = []

    def take(self) -> WeightSample:
        addresses = list(map(torch.Tensor.data_ptr, self._parameters))
        if addresses != self._addresses:  # the script has assigned to `.data`
            self._addresses, self._samples = addresses, Samples(self._parameters)
            self._owners = torch.tensor(self._samples.owners(), device="cpu")
        versions = [each._version for each in self._parameters]
        return WeightSample(self._samples.take(), self._owners, addresses + versions)
