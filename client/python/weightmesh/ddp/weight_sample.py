"""WeightSample: a few elements of each trained parameter, at one moment.

weight_watch.py compares such samples to see how a script has changed its weights. Version counters
would not do, because a write through `.data` leaves no trace in them.
"""

from __future__ import annotations

import functools
import operator
from typing import Sequence

import torch

from .._model.samples import Samples
from .._state.packing import checksum
from .._state.values import local_part
from .votes import Edit


class WeightSample:
    """Taking a sample does not wait for the GPU, but comparing two does."""

    def __init__(self, parts: list[torch.Tensor], owners: torch.Tensor, traces: list[int]) -> None:
        self._parts = parts
        self._owners = owners  # for each element, the number of its parameter
        self._traces = traces  # the address and the version counter of each parameter

    @functools.cached_property
    def values(self) -> torch.Tensor:
        return torch.cat([each.cpu().double() for each in self._parts]).nan_to_num(0, 0, 0)

    @property
    def precision(self) -> float:
        return max(torch.finfo(each.dtype).eps for each in self._parts)

    @property
    def digest(self) -> str | None:
        return checksum(self.values)

    def equals(self, other: WeightSample) -> bool:
        return other is self or torch.equal(self.values, other.values)

    def distances(self, other: WeightSample) -> torch.Tensor:
        """The Euclidean distance within each parameter."""
        return torch.bincount(self._owners, self._difference(other).square()).sqrt()

    def edit_since(self, earlier: WeightSample) -> Edit:
        if self.equals(earlier):
            return Edit()
        difference = self._difference(earlier)
        writes = sum(map(operator.ne, self._traces, earlier._traces))
        return Edit(float(difference.ne(0).double().mean()), float(difference.norm()), writes)

    def change_beyond_decay(self, earlier: WeightSample) -> float:
        """The typical change of an element since `earlier`, apart from a scaling of all weights.

        It is a median, so it also ignores a clamp.
        """
        if not (change := self._difference(earlier)).any():
            return 0
        change, new = torch.stack([change, self.values])[:, change != 0]
        rest = change - (change / new).median().nan_to_num(0, 0, 0) * new
        return float(rest.abs().median())

    def undone_share(self, before: WeightSample, after: WeightSample) -> float:
        """How much of the change from `before` to `after` this sample has reverted, as a share of
        the elements.

        Elements that are equal in all three do not count. Nor do zeros, because a pruning mask may
        have set them.
        """
        is_old, is_new = self._difference(before) == 0, self._difference(after) == 0
        counts = ~(is_old & is_new) & (self.values != 0)
        return int((is_old & counts).sum()) / max(int(counts.sum()), 1)

    def _difference(self, other: WeightSample) -> torch.Tensor:
        is_comparable = len(self.values) == len(other.values)  # unless a parameter was resized
        return self.values - other.values if is_comparable else self.values


class WeightSampler:
    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._is_sharded = any(local_part(each) is not each for each in parameters)
        self._addresses: list[int] = []

    def take(self) -> WeightSample:
        parts = list(map(local_part, self._parameters)) if self._is_sharded else self._parameters
        addresses = list(map(torch.Tensor.data_ptr, parts))
        if addresses != self._addresses:  # the script has assigned to `.data`
            self._addresses, self._samples = addresses, Samples(parts)
            self._owners = torch.tensor(self._samples.owners(), device="cpu")
        versions = [each._version for each in self._parameters]
        return WeightSample(self._samples.take(), self._owners, addresses + versions)
