"""UndoneSyncs: notices a script that overwrites the syncs of a tensor from a copy of it.

Under `weightmesh run --ddp` a *sync* adds the other machines' training to this machine's weights.
A script may update a copy of a parameter, and assign that to the parameter in each step. Each
machine then trains that tensor alone. master_copies.py finds such copies in an optimizer's
parameter groups, but a script can keep them anywhere. So this class looks at the effect, element
by element:

    before the sync   after it   one step later
         0.500          0.520        0.521        kept
         0.500          0.520        0.501        undone

A tensor whose syncs are undone again and again is a *suspect*. That alone does no harm: a script
may hold some elements at the same values on all machines. So the ranks exchange their suspects in
each vote, and are certain only if the script keeps the machines apart.

The caller passes samples of the weights to `on_sync` in each step. It holds a vote if `wants_vote`,
and passes each rank's `report` to `keep_machines_apart`.
"""

from __future__ import annotations

import collections
import math
from typing import Iterable, NamedTuple, Sequence

import torch

from .weight_sample import WeightSample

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


class Undone(NamedTuple):
    """One element of a suspect, at its last undone sync."""

    position: int  # in the sample
    value: float  # to which the script has returned
    change: float  # how far the sync had moved it
    is_trained: bool  # the script also moves this tensor. One that stays put has converged


class UndoneSyncs:
    """The evidence on one rank."""

    def __init__(self) -> None:
        self._last_sync: tuple[WeightSample, WeightSample] | None = None  # before and after it
        # How far each element has moved in the last step; infinite if that had a sync.
        self._step_sizes = torch.empty(0, device="cpu")
        self._syncs_for_vote = 2 * _SUSPICIOUS_SYNCS
        # These are by tensor.
        self._excess: collections.Counter[int] = collections.Counter()  # undone minus kept syncs
        self._undone: dict[int, list[Undone]] = {}
        self._trained: set[int] = set()

    def on_sync(self, before: WeightSample, after: WeightSample, may_have_undone: bool) -> None:
        """Takes the weights around this step's sync, which may have changed nothing.

        `may_have_undone` is false if only PyTorch's own optimizers have changed the weights since
        the last call. They add to the weights, so only a steep loss can have taken a sync back.
        """
        last, self._last_sync = self._last_sync, (before, after)
        # The lengths differ if a parameter was resized.
        if may_have_undone and last is not None and len(before.values) == len(last[0].values):
            self._compare(last[0].values, last[1].values, before.values, _tensors_of(before))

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
        # No training brings an element back exactly, so the size of its steps does not matter then.
        noise = left.maximum(self._step_sizes).masked_fill(left == 0, 0)
        self._step_sizes = left.masked_fill(change > 0, math.inf)
        is_changed = (change > 0) & ~_is_pinned(now)
        is_undone = is_changed & (change > _RATIO_MIN * noise)
        changed, undone, moved = (
            tensors.bincount(each.double()).tolist() for each in (is_changed, is_undone, left > 0)
        )
        for k in (k for k, count in enumerate(changed) if count >= _ELEMENTS_MIN / 2):
            if moved[k]:
                self._trained.add(k)
            if undone[k] < _SHARE_MIN * changed[k]:
                self._excess[k] = max(self._excess[k] - 1, 0)
                continue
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


def _tensors_of(sample: WeightSample) -> torch.Tensor:
    """For each element, a number for its tensor. All small tensors get 0."""
    is_small = sample.owners.bincount()[sample.owners] < _ELEMENTS_MIN
    return (sample.owners + 1).masked_fill(is_small, 0)


def _is_pinned(values: torch.Tensor) -> torch.Tensor:
    """The elements that a mask or a clamp seems to hold: zeros, and equally large neighbours."""
    sizes = values.abs()
    return (sizes == 0) | (sizes == sizes.roll(1)) | (sizes == sizes.roll(-1))
