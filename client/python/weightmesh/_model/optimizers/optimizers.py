"""Finds and observes the PyTorch optimizers that train a model.

A script does not have to name its optimizers to the Mesh, which syncs the model with other
replicas. So they are found through the garbage collector and through step hooks. The Mesh needs
them to read the learning rate and the weight decay, to repair their state after NaN, and to find
*master weights*, their float32 copies of half-precision parameters.

This module also warns about two mistakes: an optimizer with another copy of the weights, which
would undo each sync, and a call of Mesh.step after each of several optimizers.

`watch` is called in each Mesh.step, `note_call` after each optimizer's step in this process, and
`release` when the Mesh leaves.

A TrackedOptimizer observes one optimizer. It has the `ids` of its parameters, counts the `steps`
since it was found, and knows whether it `has_updated` in the last one. Its `superseded_steps`
counts the steps since then in which others have updated its parameters. `masters` looks for a state
entry that rounds to its parameter, and sets `found` once it is sure.
"""

from __future__ import annotations

import gc
import logging
import weakref
from typing import Any
from collections.abc import Iterable, Mapping

import torch

from ..._base.advice import ABOUT_MESH_CALLS
from ..._base.types import Stateful, StateKey
from ..._values.values import local_part
from . import step_calls
from .masters import MasterSearch
from .shadows import Shadows
from .states import states_of
from .tracked_optimizer import TrackedOptimizer

_log = logging.getLogger("weightmesh")

# The steps at which the heap is searched for optimizers, which is too slow for every step. The
# second search happens only if the first found none. Later optimizers are seen by their step hooks.
_FIRST_SEARCH_STEP, _SECOND_SEARCH_STEP = 1, 64
# Another search follows after this many steps without an update. The interval then doubles.
_IDLE_STEPS_MIN = 2
# The steps of an optimizer at which its state is checked for copies of the weights. They are spread
# out, because masters are recognized only once the weights have moved.
_COPY_STEPS = (1, 2, 4, 8, 64, 512)
# An optimizer counts as retired once others have updated its parameters in this many steps without
# it. Optimizers that take turns more often than that stay in use.
_SUPERSEDED_STEPS_MAX = 16
# For this many steps after a new optimizer appears, check whether Mesh.step follows each one.
_ALTERNATION_STEPS = 128
# State entries whose names contain one of these are moments, and never copies of the weights.
_MOMENTS = ("avg", "momentum", "sum", "acc_delta", "exp_inf", "grad", "ax")


class Optimizers:
    """The optimizers that hold any of the module's parameters.

    `has_masters` says that the script has declared master weights, so none are searched for.
    """

    def __init__(self, module: torch.nn.Module, has_masters: bool) -> None:
        self._module = module
        self.tracked: list[TrackedOptimizer] = []
        self._by_id: weakref.WeakValueDictionary[int, TrackedOptimizer] = (
            weakref.WeakValueDictionary()
        )
        # The key is the id and the number of groups, because a new group may add our parameters.
        self._of_other_models: weakref.WeakValueDictionary[
            tuple[int, int], torch.optim.Optimizer
        ] = weakref.WeakValueDictionary()
        self.idle_steps = 0  # since the last one in which an optimizer has shown an update
        self._idle_steps_until_search = _IDLE_STEPS_MIN
        # All optimizers that the last search found, also those of other models.
        self._of_process: list[weakref.ref[torch.optim.Optimizer]] = []
        self._searches_copies = not has_masters  # until a copy of the weights has been found
        self.masters = MasterSearch()
        self.state_parts: Mapping[StateKey, Stateful] = {}  # the objects in Mesh's `state`
        self._master_ids: set[int] = set()
        self.are_several = False  # there are optimizers with different parameters
        # The state of `_detect_alternation`:
        self._versions: dict[TrackedOptimizer, int] = {}  # of their parameters, in the last step
        # Those that updated in the last step. None once the warning has been logged.
        self._updaters: set[TrackedOptimizer] | None = set()
        self._past_updaters: set[TrackedOptimizer] = set()  # those that updated in any step so far

    def watch(self, step: int) -> None:
        """Updates all observations. Call it in each Mesh.step, with `step` counted from 1."""
        if step == _FIRST_SEARCH_STEP or (step == _SECOND_SEARCH_STEP and not self.tracked):
            self._search()
            # From now on a global step hook calls `note_call`.
            step_calls.listeners[id(self)] = self
        self._note_updates()
        # If updates were seen and have then ceased, a new optimizer may be stepping without hooks.
        has_ever_updated = self.idle_steps < step
        if has_ever_updated and self.idle_steps >= self._idle_steps_until_search:
            has_found = self._search()
            self._idle_steps_until_search = _IDLE_STEPS_MIN if has_found else 2 * self.idle_steps
        if self._searches_copies and self.masters.found is None:
            self._find_weight_copies(_alive(x for x in self.tracked if x.steps in _COPY_STEPS))
        self.are_several = len({each.ids for each in self.tracked}) > 1
        # The last of `tracked` is the newest optimizer.
        if self.are_several and self.tracked[-1].steps <= _ALTERNATION_STEPS:
            self._detect_alternation()

    def note_call(self, optimizer: torch.optim.Optimizer, is_wrapper: bool) -> None:
        """The listener for step_calls.py: some optimizer of this process has stepped."""
        if not self._is_tracked(optimizer):
            key = id(optimizer), len(vars(optimizer).get("param_groups", ()))
            if key in self._of_other_models or not self._own([optimizer]):
                self._of_other_models[key] = optimizer
                return
            self._track(optimizer)
        self._by_id[id(optimizer)].note_call(is_wrapper)

    def note_masters(self, masters: Iterable[torch.Tensor | None]) -> None:
        """Registers master weights, which an optimizer may hold in place of the parameters."""
        self._master_ids = {id(each) for each in masters if each is not None}
        self._of_other_models.clear()

    def release(self) -> None:
        step_calls.listeners.pop(id(self), None)

    def in_use(self) -> list[TrackedOptimizer]:
        """The optimizers that are not retired. This does not depend on when old ones are freed."""
        return [each for each in self.tracked if each.superseded_steps < _SUPERSEDED_STEPS_MAX]

    def alive(self) -> list[torch.optim.Optimizer]:
        return _alive(self.in_use())

    def all_parameters(self) -> list[torch.Tensor]:
        """The parameters of all optimizers of the process, also of other models."""
        alive = [*filter(None, (each() for each in self._of_process)), *_alive(self.tracked)]
        return [value for optimizer in alive for value in _parameters(optimizer)]

    def steps_taken(self) -> int:
        """The highest step count in any optimizer's state."""
        return highest_step(self._present())

    def stepped(self) -> set[int]:
        """The ids of the parameters for which an optimizer has state."""
        return {id(key) for each in self._present() for key, x in states_of(each).items() if x}

    def rate(self) -> float:
        """The highest rate of any first group; 0 if unknown, or if reading it would sync a GPU."""
        rates = [optimizer.param_groups[0].get("lr") for optimizer in _alive(self.in_use())]
        usable = [r for r in rates if r is not None and not getattr(r, "is_cuda", False)]
        return max(map(float, usable), default=0.0)

    @torch.no_grad()
    def heal(self) -> None:
        """Repairs the state after NaN weights were replaced, so that it cannot spoil them again."""
        for optimizer in _alive(self.tracked):
            for parameter, state in states_of(optimizer).items():
                for name, value in state.items():
                    if not _is_like(value, parameter):
                        continue
                    # A spoiled copy of the weights gets the new weights. Momentum and spoiled
                    # moments get 0.
                    if not _is_moment(name) and not local_part(value).isfinite().all():
                        value.copy_(parameter)
                    elif "momentum" in name or not local_part(value).isfinite().all():
                        value.zero_()

    def _note_updates(self) -> None:
        """Polls each optimizer for an update, and drops retired ones that have been freed."""
        for each in self.tracked:
            each.watch()
        updaters = [each for each in self.tracked if each.has_updated]
        self.idle_steps = 0 if updaters else self.idle_steps + 1
        for each in list(self.tracked):
            if each.has_updated:
                each.superseded_steps = 0
            elif each.superseded_steps < _SUPERSEDED_STEPS_MAX:
                if any(not each.ids.isdisjoint(other.ids) for other in updaters):
                    each.superseded_steps += 1
            elif each.optimizer() is None:
                self.tracked.remove(each)

    @torch.no_grad()
    def _find_weight_copies(self, optimizers: list[torch.optim.Optimizer]) -> None:
        """Checks the state of each optimizer's largest parameter for a copy of that parameter.

        Master weights are adopted. Any other copy causes one warning, unless it is in Mesh's
        `state`.
        """
        for optimizer in optimizers:
            trained = [value for value in states_of(optimizer) if isinstance(value, torch.Tensor)]
            if not trained:
                continue
            parameter = max(trained, key=torch.numel)
            names = optimizer.state[parameter]
            # Test every entry, because each test also records a sample for the next one.
            candidates = [x for x in names if self.masters.may_be_master(optimizer, parameter, x)]
            # A possible master needs no warning, because it is adopted once that is certain.
            if candidates:
                continue
            for name, value in optimizer.state[parameter].items():
                if _is_moment(name) or not _is_like(value, parameter):
                    continue
                weights = local_part(parameter).float()
                # A copy is much closer to its parameter than to 0.
                if (local_part(value).to(weights) - weights).norm() < 0.5 * weights.norm():
                    self._searches_copies = False
                    # A copy of the same type that is in `state` gets synced, so it is harmless.
                    if value.dtype == parameter.dtype and self._is_in_state(value):
                        return
                    _log.warning(
                        "the optimizer %s keeps weights of its own (%r), which are not mixed and "
                        "undo what the mesh sets. If they are float32 copies, give Mesh "
                        "master_weights. Otherwise give it the optimizer in `state`",
                        type(optimizer).__name__,
                        name,
                        # A global average keeps copies of the same type in line by itself.
                        extra=ABOUT_MESH_CALLS if value.dtype == parameter.dtype else None,
                    )
                    return

    def _is_in_state(self, value: torch.Tensor) -> bool:
        """Whether the copy is in Mesh's `state`, where joins and averages keep it in sync."""
        # Shadows finds the tensors in those objects that resemble the model's parameters.
        shadows = Shadows(self.state_parts, self._module).values()
        return any(each.tensor.data_ptr() == local_part(value).data_ptr() for each in shadows)

    def _detect_alternation(self) -> None:
        """Warns once if different optimizers update in alternate calls of Mesh.step."""
        before, updated_before = self._versions, self._updaters
        if updated_before is None:
            return
        self._versions = now = {each: each.version() for each in self.tracked}
        # An optimizer without state shows its update only in its parameters' version counters.
        self._updaters = {x for x in now if x.has_updated or now[x] != before.get(x, now[x])}
        # A switch to a new optimizer for good is fine. Only the return of an earlier one counts.
        comes_back = not self._past_updaters.isdisjoint(self._updaters)
        self._past_updaters = {each for each in self._past_updaters | self._updaters if each in now}
        has_switched = bool(updated_before) and updated_before.isdisjoint(self._updaters)
        if has_switched and comes_back:
            self._updaters = None
            _log.warning(
                "mesh.step() follows each of several optimizers. Each call counts as a step, and "
                "changes all weights, also between a forward pass and its backward pass. Call it "
                "once, after the last optimizer",
                extra=ABOUT_MESH_CALLS,
            )

    def _is_tracked(self, optimizer: torch.optim.Optimizer) -> bool:
        known = self._by_id.get(id(optimizer))
        return known is not None and known.optimizer() is optimizer

    def _track(self, optimizer: torch.optim.Optimizer) -> None:
        self._by_id[id(optimizer)] = new = TrackedOptimizer(optimizer)
        self.tracked.append(new)

    def _search(self) -> bool:
        """Tracks all optimizers of this model on the heap. Returns whether any was new."""
        new = [each for each in self._present() if not self._is_tracked(each)]
        for each in new:
            self._track(each)
        return bool(new)

    def _present(self) -> list[torch.optim.Optimizer]:
        """Searches the heap for the optimizers of this model."""
        kinds = [torch.optim.Optimizer]
        for kind in kinds:  # the list grows, so this finds all indirect subclasses
            kinds += kind.__subclasses__()
        # Not gc.get_objects(), whose list would break tuples that other threads are building.
        # Not isinstance, which would trigger lazy modules and proxies.
        found = [each for each in gc.get_referrers(*kinds) if type(each) in kinds]
        self._of_process = list(map(weakref.ref, found))
        return self._own(found)

    def _own(self, optimizers: list[torch.optim.Optimizer]) -> list[torch.optim.Optimizer]:
        """Those of `optimizers` that hold one of our parameters or master weights."""
        own = self._master_ids.union(map(id, self._module.parameters()))
        return [each for each in optimizers if not own.isdisjoint(map(id, _parameters(each)))]


def highest_step(optimizers: Iterable[torch.optim.Optimizer]) -> int:
    """The highest step count in the optimizers' state, or 0."""
    places = [x for each in optimizers for x in (*states_of(each).values(), *each.param_groups)]
    return max((_count(x.get("step")) for x in places if isinstance(x, dict)), default=0)


def _alive(tracked: Iterable[TrackedOptimizer]) -> list[torch.optim.Optimizer]:
    return [found for each in tracked if (found := each.optimizer()) is not None]


def _parameters(optimizer: torch.optim.Optimizer) -> Iterable[torch.Tensor]:
    return (value for group in vars(optimizer).get("param_groups", ()) for value in group["params"])


def _count(value: object) -> int:
    """A "step" entry as an int, or 0. Some optimizers use that name for their last update."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = local_part(value).item()
    return int(value) if isinstance(value, (int, float)) and 0 <= value < 2**46 else 0


def _is_moment(name: object) -> bool:
    return any(part in str(name) for part in _MOMENTS)


def _is_like(value: Any, parameter: object) -> bool:
    """Whether `value` is a floating-point tensor with the shape of the parameter."""
    is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
    return is_float and isinstance(parameter, torch.Tensor) and value.shape == parameter.shape
