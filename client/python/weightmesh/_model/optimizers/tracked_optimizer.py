"""Observes one optimizer: in which steps it updates, and how much weight decay it applies.

Under Mesh(local_steps="auto") an *outer optimizer* amplifies the averaged updates of all replicas.
It must know the weight decay, or it would amplify that too. The script does not report the decay,
so it is summed here from the learning rate of each observed update.

An update is seen through PyTorch's step hook, or else through changed counters in the optimizer's
state. The parameters themselves are no evidence, as another optimizer may move them.

`note_call` follows each step of the optimizer, and `watch` each Mesh.step. `take_decays` is called
before a sync, and resets the sums. The owner maintains `superseded_steps`.
"""

from __future__ import annotations

import re
import weakref
from typing import Any

import torch

from ..._values.values import local_part
from .states import states_of

_WATCHED_MAX = 4  # parameters sampled per group, besides its last, to keep each step cheap
# The classes that shrink the weights by exactly lr * weight_decay. Others with similar names, such
# as AdamWScheduleFree, shrink them less, and overcorrecting would make the weights grow.
_DECOUPLED = re.compile(r"(Fused|Paged)?(AdamW|Muon|Lion)(\d+bit)?")

_Options = dict[str, Any]  # an item of optimizer.param_groups


class _Group:
    """What one parameter group has done since the last `take_decays`."""

    def __init__(self, counters: int) -> None:
        self.decay = 0.0  # the sum of lr * weight_decay over its updates
        self.unread_updates = 0  # not yet in `decay`, because reading the rate would sync a GPU
        self.was_called = False  # the step hook has fired in this step
        self.counters = counters  # changes with each update: see `_counters`
        self.ids: tuple[int, ...] = ()  # of its parameters, as of the last renewal
        self.sums: list[float] | None = None  # see `_sums`


class TrackedOptimizer:
    """It holds only a weak reference, because an optimizer's state is larger than the model."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = weakref.ref(optimizer)
        self.name = type(optimizer).__name__
        self.steps = 0  # calls of Mesh.step since it was found
        self.has_updated = False  # in the last step
        # The steps since its last update in which other optimizers updated its parameters.
        self.superseded_steps = 0
        self.may_be_wrapper = True  # if so, its decay may repeat that of an inner optimizer
        self.ids: frozenset[int] = frozenset()  # of its parameters
        self._sizes: list[int] = []
        self._groups: list[_Group] = []
        self._read_groups()

    def note_call(self, is_wrapper: bool) -> None:
        """The optimizer's `step` has returned. `is_wrapper`: it has stepped another optimizer."""
        self.may_be_wrapper = is_wrapper
        for group, options in self._read_groups():
            # A group without gradients was skipped, and so has had no decay.
            if any(value.grad is not None for value in options["params"]):
                group.was_called = True
                self._add_update(group, options)

    def watch(self) -> None:
        """Updates `has_updated`. Call it in each Mesh.step."""
        self.steps += 1
        self.has_updated = False
        for group, options in self._read_groups():
            before, group.counters = group.counters, self._counters(options)
            if group.was_called:
                self.has_updated, group.was_called = True, False
            elif before != group.counters:  # no hook has fired, but the state has changed
                self.has_updated = True
                self._add_update(group, options)

    def version(self) -> int:
        """The sum of some parameters' versions. A stateless optimizer leaves no other trace."""
        return sum(x._version for _, options in self._read_groups() for x in _watched(options))

    def take_decays(self, unobserved_steps: int) -> list[tuple[tuple[int, ...], float]]:
        """For each group: its parameters' ids, and their relative decay since the last call.

        It may sync a GPU. The ids are the same object as long as they are equal.

        `unobserved_steps` is the number of steps since then if no optimizer showed an update in any
        of them, and otherwise 0. A replayed CUDA graph shows none, so then the values of the
        optimizer's state tell whether it has run.
        """
        found = []
        for group, options in self._read_groups(renews_ids=True):  # a parameter may be replaced
            # The sums cost a GPU sync, so they are read only if a decay may have gone unseen. If
            # they have changed since the last call, each unobserved step counts as an update.
            is_unobserved = unobserved_steps and self._factors(options)
            before = group.sums
            group.sums = self._sums(options) if is_unobserved else None
            if before and group.sums and before != group.sums:
                group.unread_updates += unobserved_steps
            if group.unread_updates and (factors := self._factors(options)):
                rate, weight_decay = factors
                group.decay += group.unread_updates * float(rate * weight_decay)
            found.append((group.ids, group.decay))
            group.decay, group.unread_updates = 0.0, 0
        return found

    def _read_groups(self, renews_ids: bool = False) -> list[tuple[_Group, _Options]]:
        """Pairs our records with `param_groups`, which load_state_dict or the script may change."""
        optimizer = self.optimizer()
        if optimizer is None:
            return []
        groups = optimizer.param_groups
        sizes = [len(options["params"]) for options in groups]
        if sizes != self._sizes:
            self._sizes, self._groups = sizes, [_Group(self._counters(each)) for each in groups]
            self.ids, renews_ids = frozenset(), True
        ids = [tuple(map(id, options["params"])) for options in groups] if renews_ids else None
        if ids is not None and ids != [each.ids for each in self._groups]:
            self.ids = frozenset().union(*ids)
            for group, own in zip(self._groups, ids):
                group.ids = own
        return list(zip(self._groups, groups))

    def _factors(self, options: _Options) -> tuple[Any, ...]:
        """(lr, weight_decay), or an empty tuple if this optimizer's decay is not known."""
        factors = options.get("lr"), options.get("weight_decay")
        is_known = options.get("decoupled_weight_decay", _DECOUPLED.fullmatch(self.name))
        are_numbers = all(isinstance(each, (int, float, torch.Tensor)) for each in factors)
        return factors if is_known and are_numbers else ()

    def _add_update(self, group: _Group, options: _Options) -> None:
        """Adds one update's decay, or only counts the update if its factors are on a GPU."""
        factors = self._factors(options)
        if any(torch.is_tensor(each) and each.device.type != "cpu" for each in factors):
            group.unread_updates += 1
        elif factors:
            rate, weight_decay = factors
            group.decay += float(rate * weight_decay)

    def _states(self, options: _Options) -> list[Any]:
        """The optimizer's state for each sampled parameter."""
        states = map(states_of(self.optimizer()).get, _watched(options))
        return [each for each in states if isinstance(each, dict)]

    def _counters(self, options: _Options) -> int:
        """A number that changes with each update, and that can be read without syncing a GPU.

        It adds up the versions of state tensors and plain step counts, since optimizers differ in
        which of them they change.
        """
        states = self._states(options)
        steps = [each.get("step") for each in (options, *states)]
        versions = sum(getattr(x, "_version", 0) for each in states for x in each.values())
        return versions + sum(each for each in steps if isinstance(each, int))

    def _sums(self, options: _Options) -> list[float]:
        """The sums of the state tensors of one small parameter. Reading them syncs a GPU."""
        states = [list(filter(torch.is_tensor, each.values())) for each in self._states(options)]
        least = min(filter(None, states), key=lambda each: sum(map(torch.numel, each)), default=[])
        parts = [local_part(each) for each in least]
        return [float(each.sum()) for each in parts if type(each) is torch.Tensor]


def _watched(options: _Options) -> list[torch.Tensor]:
    """A few of the group's trained parameters. Optimizers often hold frozen ones, too."""
    sample = _sample(options["params"])
    if all(value.requires_grad for value in sample):  # this spares most steps a look at all of them
        return sample
    return _sample([value for value in options["params"] if value.requires_grad])


def _sample(values: list[torch.Tensor]) -> list[torch.Tensor]:
    return values[:: len(values) // _WATCHED_MAX + 1] + values[-1:]
