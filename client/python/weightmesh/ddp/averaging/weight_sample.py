"""WeightSample: a few elements of each trained parameter, at one moment.

Under `weightmesh run --ddp` the machines must not sync while a script has changed its weights for a
moment, as for an evaluation with an EMA. To notice such *edits* cheaply, weight_watch.py takes a
sample of the same elements in each step, and compares the samples. Version counters would not do,
because a write through `.data` leaves no trace in them.
"""

from __future__ import annotations

import functools
import operator
from collections.abc import Sequence

import torch

from ..._model.samples import Sample, Sampler
from ..._values.packing import checksum
from ..._values.values import local_part
from .votes import Edit


class WeightSample:
    """Taking a sample does not wait for the GPU, but comparing two does."""

    def __init__(self, sample: Sample, owners: torch.Tensor, traces: list[int]) -> None:
        self._sample = sample
        self.owners = owners  # for each element, the index of its parameter
        self._traces = traces  # the addresses of all parameters, and then their version counters

    @functools.cached_property
    def values(self) -> torch.Tensor:
        """All elements in one float64 tensor on the host, with 0 for NaN and infinity."""
        parts = [each.cpu().double() for each in self._sample.arrays()]
        return torch.cat(parts).nan_to_num(0, 0, 0)

    @property
    def precision(self) -> float:
        """The relative rounding error of the coarsest type among the parameters."""
        return max(torch.finfo(each.dtype).eps for each in self._sample.arrays())

    @property
    def digest(self) -> str | None:
        return checksum(self.values)

    def equals(self, other: WeightSample) -> bool:
        is_copy = other is self or self._sample.is_copy_of(other._sample)
        return is_copy or torch.equal(self.values, other.values)

    def distances(self, other: WeightSample) -> torch.Tensor:
        """The Euclidean distance within each parameter."""
        return torch.bincount(self.owners, self._difference(other).square()).sqrt()

    def edit_since(self, earlier: WeightSample) -> Edit:
        """The share of changed elements, their distance, and how many traces have changed."""
        if self.equals(earlier):
            return Edit()
        difference = self._difference(earlier)
        writes = sum(map(operator.ne, self._traces, earlier._traces))
        return Edit(float(difference.ne(0).double().mean()), float(difference.norm()), writes)

    def change_beyond_decay(self, earlier: WeightSample) -> float:
        """The typical change of an element since `earlier`, apart from a scaling of all weights.

        It is a median, so it also ignores a clamp.
        """
        change = self._difference(earlier)
        if not change.any():
            return 0
        change, new = torch.stack([change, self.values])[:, change != 0]
        decay = (change / new).median().nan_to_num(0, 0, 0)
        rest = change - decay * new
        return float(rest.abs().median())

    def undone_share(self, before: WeightSample, after: WeightSample) -> float:
        """The share of elements in which this sample has undone the change `before` to `after`.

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
    """Takes samples of `parameters`, always at the same positions."""

    def __init__(self, parameters: Sequence[torch.Tensor]) -> None:
        self._parameters = parameters
        self._is_sharded = any(local_part(each) is not each for each in parameters)
        self._sampler = Sampler()

    def parts(self) -> Sequence[torch.Tensor]:
        """Under FSDP2 these are this rank's shards, which a load may replace."""
        return list(map(local_part, self._parameters)) if self._is_sharded else self._parameters

    def take(self) -> WeightSample:
        sample = self._sampler.take(self.parts())
        versions = [each._version for each in self._parameters]
        return WeightSample(sample, self._sampler.owners, self._sampler.addresses + versions)
