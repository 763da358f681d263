"""UndoneSyncs: notices a script that overwrites the syncs of a tensor from a copy of it.

A *sync* adds the other machines' training to this machine's weights. A script may update a copy of
a parameter, and assign that to the parameter in each step. Each machine then trains that tensor
alone. A script can keep such copies anywhere, so this class looks at the effect, element by
element:

    before the sync   after it   one step later
         0.500          0.520        0.521        kept
         0.500          0.520        0.501        undone

A tensor whose syncs are undone again and again is a *suspect*. That alone does no harm: a script
may hold some elements at the same values on all machines. So under `--ddp` the ranks exchange their
suspects in each vote, and are certain only if the script keeps the machines apart.

In each step the caller passes samples of the weights to `on_step`, and then to `on_sync`. It holds
a vote if `wants_vote`, and passes each rank's `report` to `keep_machines_apart`.
"""

from __future__ import annotations

import collections
import math
from typing import NamedTuple, Protocol
from collections.abc import Iterable, Sequence

import torch

# An element is undone if the sync has moved it so many times as far as is left a step later, and
# as a step without a sync moves it. Training that just pulls the other way fails the second test.
_RATIO_MIN = 4
# A sync of a tensor is undone if this share of its elements is. Ordinary training has some percent.
_SHARE_MIN = 0.5
# A tensor is a suspect if its undone syncs outnumber the kept ones by so many. A rank asks for a
# vote only at twice that number, so that the machines which are behind have their suspects, too.
_SUSPICIOUS_SYNCS = 6
# One gradient step may well take back a sync in fewer directions. Smaller tensors count as one.
_ELEMENTS_MIN = 16
_REPORTED_ELEMENTS_MAX = 256


class Sample(Protocol):
    """A few elements of each trained tensor, on the host."""

    @property
    def values(self) -> torch.Tensor: ...

    @property
    def owners(self) -> torch.Tensor:
        """For each element, the index of its tensor."""


class Undone(NamedTuple):
    """One element of a suspect, at its last undone sync."""

    position: int  # in the sample
    value: float  # to which the script has returned
    change: float  # how far the sync had moved it
    is_trained: bool  # the script also moves this tensor. One that stays put has converged


class UndoneSyncs:
    """The evidence on one rank.

    Training can bring a half-precision element back exactly. So only a caller that knows of the
    script's own writes `trusts_exact_returns`, and then needs no step without a sync.
    """

    def __init__(self, trusts_exact_returns: bool) -> None:
        self._trusts_exact_returns = trusts_exact_returns
        self._seemingly_undone = torch.tensor(False, device="cpu")
        self._last_sync: tuple[Sample, Sample] | None = None  # before and after it
        # How far each element has moved in the last step; infinite if that had a sync.
        self._step_sizes = torch.empty(0, device="cpu")
        self._syncs_for_vote = 2 * _SUSPICIOUS_SYNCS
        # These are by tensor.
        self._excess: collections.Counter[int] = collections.Counter()  # undone minus kept syncs
        self._undone: dict[int, list[Undone]] = {}
        self._trained: set[int] = set()

    def on_step(self, now: Sample) -> None:
        """Takes the weights after a step. The call may be left out if that has undone nothing."""
        self._seemingly_undone = torch.tensor(False, device="cpu")
        # The lengths differ if a parameter was resized.
        if (last := self._last_sync) is not None and len(now.values) == len(last[0].values):
            self._compare(last[0].values, last[1].values, now.values, _tensors_of(now))

    def on_sync(self, before: Sample, after: Sample) -> None:
        """Takes the weights around this step's sync, which may have changed nothing."""
        self._last_sync = before, after

    def seemingly_undone(self) -> torch.Tensor:
        """Marks the elements of the tensors that the last step has brought back, by any cause."""
        return self._seemingly_undone

    def has_doubts(self) -> bool:
        return any(count for k, count in self._excess.items() if k in self._trained)

    def wants_vote(self) -> bool:
        """Says so ever more rarely, because the suspects may be harmless."""
        if is_due := max(self._excess.values(), default=0) >= self._syncs_for_vote:
            self._syncs_for_vote *= 2
        return is_due

    def report(self) -> list[Undone]:
        suspects = sorted(k for k, count in self._excess.items() if count >= _SUSPICIOUS_SYNCS)
        return [each for k in suspects for each in self._undone[k]][:_REPORTED_ELEMENTS_MAX]

    def _compare(
        self, old: torch.Tensor, synced: torch.Tensor, now: torch.Tensor, tensors: torch.Tensor
    ) -> None:
        """Counts the elements that went from `old` to `synced`, and those that are back `now`."""
        if len(self._step_sizes) != len(now):
            self._step_sizes = torch.full_like(now, math.inf)
        change, left = (synced - old).abs(), (now - old).abs()
        noise = left.maximum(self._step_sizes)
        if self._trusts_exact_returns:
            noise.masked_fill_(left == 0, 0)
        self._step_sizes = left.masked_fill(change > 0, math.inf)
        is_changed = (change > 0) & ~_is_pinned(now)
        is_undone = is_changed & (change > _RATIO_MIN * noise)
        is_back = is_changed & (change > _RATIO_MIN * left)
        counts = [tensors.bincount(x.double()) for x in (is_changed, is_back, is_undone, left > 0)]
        self._seemingly_undone = (counts[1] > _SHARE_MIN * counts[0])[tensors]
        changed, _, undone, moved = counts
        is_judged, is_kept = changed >= _ELEMENTS_MIN / 2, undone < _SHARE_MIN * changed
        self._trained.update(_indices(is_judged & (moved > 0)))
        # A Counter drops what falls to 0, so it holds only the few tensors that are in doubt.
        if self._excess:
            self._excess -= collections.Counter(_indices(is_judged & is_kept))
        for k in _indices(is_judged & ~is_kept):
            self._excess[k] += 1
            positions = (is_undone & (tensors == k)).nonzero()[:, 0]
            found = zip(positions.tolist(), now[positions].tolist(), change[positions].tolist())
            self._undone[k] = [Undone(*each, k in self._trained) for each in found]


def keep_machines_apart(reports: Iterable[Sequence[Undone]]) -> bool:
    """Whether the ranks return to different values. All of them must hold the same shard."""
    by_position = collections.defaultdict(list)
    for each in (each for report in reports for each in report):
        by_position[each.position].append(each)
    return sum(map(_are_apart, by_position.values())) >= _ELEMENTS_MIN / 4


def _are_apart(alike: list[Undone]) -> bool:
    _, values, changes, are_trained = zip(*alike)
    return any(are_trained) and _RATIO_MIN * (max(values) - min(values)) > max(changes)


def _indices(flags: torch.Tensor) -> list[int]:
    return flags.nonzero()[:, 0].tolist()


def _tensors_of(sample: Sample) -> torch.Tensor:
    """For each element, a number for its tensor. All small tensors get 0."""
    is_small = sample.owners.bincount()[sample.owners] < _ELEMENTS_MIN
    return (sample.owners + 1).masked_fill(is_small, 0)


def _is_pinned(values: torch.Tensor) -> torch.Tensor:
    """The elements that a mask or a clamp seems to hold: zeros, and equally large neighbours."""
    sizes = values.abs()
    return (sizes == 0) | (sizes == sizes.roll(1)) | (sizes == sizes.roll(-1))
