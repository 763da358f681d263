"""DecaySums: how much weight decay the optimizers have applied to each tensor of a model.

The C library reads one sum for each tensor. But tensors in the same parameter groups decay alike,
and a model has few such *cohorts*. So each step computes a sum only for each cohort.
"""

from __future__ import annotations

import ctypes
from typing import NamedTuple
from collections.abc import Sequence

import torch

from ..._native.memory import Pieces


class GroupDecay(NamedTuple):
    """What one parameter group of an optimizer has done since the last sum."""

    ids: tuple[int, ...]  # of its parameters
    may_be_wrapper: bool  # its optimizer may repeat the decay of an inner one
    share: float  # by which its parameters have shrunk


class _Cohort(NamedTuple):
    """The groups are indices into the list that `add` takes."""

    groups: tuple[int, ...]  # those that hold the tensor
    master_groups: tuple[int, ...]  # those that hold its float32 copy
    first_sum: float  # when the cohort was formed


class DecaySums:
    """`address` is that of a C array of `count` doubles."""

    def __init__(self, count: int) -> None:
        self._array = (ctypes.c_double * count)()
        self.address = ctypes.addressof(self._array)
        self._tensors: Sequence[torch.Tensor] = ()
        self._formed_for: object = None  # the ids from which the cohorts were formed
        self._cohorts: list[_Cohort] = []
        self._sums = (ctypes.c_double * 0)()  # by cohort
        self._sums_by_tensor = Pieces([])

    def set_tensors(self, tensors: Sequence[torch.Tensor]) -> None:
        self._tensors, self._formed_for = tensors, None

    def add(self, groups: Sequence[GroupDecay], masters: Sequence[torch.Tensor | None]) -> None:
        """Wrappers come last in `groups`. `masters` is empty, or has an item for each tensor."""
        ids = [each.ids for each in groups], list(map(id, masters))
        if ids != self._formed_for:
            self._form_cohorts(groups, masters or [None] * len(self._tensors))
            self._formed_for = ids
        shares = [
            _share(groups, each.master_groups) or _share(groups, each.groups)
            for each in self._cohorts
        ]
        if any(shares):
            for number, share in enumerate(shares):
                self._sums[number] += share
            self._sums_by_tensor.copy_to(self.address)

    def _form_cohorts(
        self, groups: Sequence[GroupDecay], masters: Sequence[torch.Tensor | None]
    ) -> None:
        holders: dict[int, tuple[int, ...]] = {}  # by the id of a parameter
        for number, group in enumerate(groups):
            for key in group.ids:
                holders[key] = *holders.get(key, ()), number
        numbers: dict[_Cohort, int] = {}
        by_tensor = []
        for tensor, master, first_sum in zip(self._tensors, masters, self._array):
            # Half precision rounds the decay away, unless a float32 copy keeps it.
            decays = master is not None or tensor.element_size() > 2
            own = holders.get(id(tensor), ()) if decays else ()
            cohort = _Cohort(own, holders.get(id(master), ()), first_sum)
            by_tensor.append(numbers.setdefault(cohort, len(numbers)))
        self._cohorts = list(numbers)
        self._sums = (ctypes.c_double * len(numbers))(*(each.first_sum for each in numbers))
        first, size = ctypes.addressof(self._sums), ctypes.sizeof(ctypes.c_double)
        self._sums_by_tensor = Pieces((first + number * size, size) for number in by_tensor)


def _share(groups: Sequence[GroupDecay], numbers: Sequence[int]) -> float:
    """The share by which these groups together have shrunk a parameter."""
    lost = 0.0
    for group in map(groups.__getitem__, numbers):
        # A wrapper repeats its inner optimizer's decay, which must not count twice.
        lost = max(lost, group.share) if group.may_be_wrapper else lost + group.share
    return lost
