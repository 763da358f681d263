"""Follows one optimizer: when it updates the weights, and how much decay it takes off them.

Only its calls and its own state count, because another optimizer may move the same parameters.
"""

from __future__ import annotations

import re
import weakref
from typing import Any

import torch

from .._state.values import local_part

_WATCHED_MAX = 4  # parameters of a group, besides its last
# These classes take rate * weight_decay off the weights. Others with similar names take less, as
# AdamWScheduleFree does, and to correct too much would make the weights grow.
_DECOUPLED = re.compile(r"(Fused|Paged)?(AdamW|Muon|Lion)(\d+bit)?")


class _Group:
    """What a parameter group has done since its decay was last taken."""

    def __init__(self, counters: int) -> None:
        self.decay = 0.0
        self.unread_updates = 0  # not in `decay`, because to read their rate would wait for a GPU
        self.was_called = False  # in this step
        self.counters = counters
        self.sums: list[float] | None = None


class TrackedOptimizer:
    """It does not keep the optimizer alive, whose state is larger than the model."""

    def __init__(self, optimizer: Any) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.name = type(optimizer).__name__
        self.steps = 0  # of the replica, since it was found
        self.has_updated = False  # in the last step
        self.superseded_steps = (
            0  # steps since its last update in which others updated its parameters
        )
        self.may_be_wrapper = True  # then its decay may be that of another optimizer
        self.ids: frozenset[int] = frozenset()  # of its parameters
        self._sizes: list[int] = []
        self._groups: list[_Group] = []
        self._read_groups()

    def note_call(self, is_wrapper: bool) -> None:
        self.may_be_wrapper = is_wrapper
        for group, options in self._read_groups():
            if any(value.grad is not None for value in options["params"]):
                group.was_called = True
                self._add_update(group, options)

    def watch(self) -> None:
        """Call it in each step. Where no call was seen, the counters of the state decide."""
        self.steps += 1
        self.has_updated = False
        for group, options in self._read_groups():
            before, group.counters = group.counters, self._counters(options)
            if group.was_called:
                self.has_updated, group.was_called = True, False
            elif before != group.counters:
                self.has_updated = True
                self._add_update(group, options)

    def version(self) -> int:
        """Of some parameters. An optimizer without state may leave no other trace."""
        return sum(x._version for _, options in self._read_groups() for x in _watched(options))

    def take_decays(self, unobserved_steps: int) -> list[tuple[list[Any], float]]:
        """Parameters, and the share that they have lost since the last call. May wait for a GPU.

        `unobserved_steps`: the steps since then, if no optimizer has shown an update in any.
        A replayed CUDA graph shows none, so the values of the state decide.
        """
        found = []
        for group, options in self._read_groups(renews_ids=True):  # a parameter may be replaced
            is_unobserved = unobserved_steps and self._factors(options)
            before, group.sums = group.sums, self._sums(options) if is_unobserved else None
            if before and group.sums and before != group.sums:
                group.unread_updates += unobserved_steps
            if group.unread_updates and (factors := self._factors(options)):
                group.decay += group.unread_updates * float(factors[0] * factors[1])
            if group.decay:
                found.append((options["params"], group.decay))
            group.decay, group.unread_updates = 0.0, 0
        return found

    def _read_groups(self, renews_ids: bool = False) -> list[tuple[_Group, Any]]:
        """load_state_dict replaces the dictionaries, and a script may add or remove one."""
        optimizer = self.optimizer()
        if optimizer is None:
            return []
        groups = optimizer.param_groups
        sizes = [len(options["params"]) for options in groups]
        if sizes != self._sizes:
            self._sizes, self._groups = sizes, [_Group(self._counters(each)) for each in groups]
            renews_ids = True
        if renews_ids:
            self.ids = frozenset(id(value) for options in groups for value in options["params"])
        return list(zip(self._groups, groups))

    def _factors(self, options: Any) -> tuple[Any, ...]:
        """The rate and the decay. Empty if it is unknown what the optimizer takes off."""
        factors = options.get("lr"), options.get("weight_decay")
        is_known = options.get("decoupled_weight_decay", _DECOUPLED.fullmatch(self.name))
        are_numbers = all(isinstance(each, (int, float, torch.Tensor)) for each in factors)
        return factors if is_known and are_numbers else ()

    def _add_update(self, group: _Group, options: Any) -> None:
        factors = self._factors(options)
        if any(torch.is_tensor(each) and each.device.type != "cpu" for each in factors):
            group.unread_updates += 1
        elif factors:
            group.decay += float(factors[0] * factors[1])

    def _states(self, options: Any) -> list[Any]:
        states = map(getattr(self.optimizer(), "state", {}).get, _watched(options))
        return [each for each in states if isinstance(each, dict)]

    def _counters(self, options: Any) -> int:
        """A fused optimizer raises only its steps' versions. Others count in plain numbers."""
        states = self._states(options)
        steps = [each.get("step") for each in (options, *states)]
        versions = sum(getattr(x, "_version", 0) for each in states for x in each.values())
        return versions + sum(each for each in steps if isinstance(each, int))

    def _sums(self, options: Any) -> list[float]:
        """Of the state of one small parameter."""
        states = [list(filter(torch.is_tensor, each.values())) for each in self._states(options)]
        least = min(filter(None, states), key=lambda each: sum(map(torch.numel, each)), default=[])
        parts = [local_part(each) for each in least]
        return [float(each.sum()) for each in parts if type(each) is torch.Tensor]


def _watched(options: Any) -> list[Any]:
    """Optimizers often hold the frozen parameters, too."""
    values = [value for value in options["params"] if value.requires_grad]
    return values[:: len(values) // _WATCHED_MAX + 1] + values[-1:]
