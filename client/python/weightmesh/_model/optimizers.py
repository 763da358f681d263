"""The PyTorch optimizers of a model. Their state must fit the weights that the mesh sets."""

from __future__ import annotations

import gc
import logging
import weakref
from typing import Any, Iterable, Mapping

import torch

from .._advice import ABOUT_MESH_CALLS
from .._state.values import local_part
from . import step_calls
from .tracked_optimizer import TrackedOptimizer
from .masters import MasterSearch
from .shadows import Shadows

_log = logging.getLogger("weightmesh")

# The steps of a replica after which it looks for optimizers. Later ones show by their calls.
_FIRST_SEARCH, _SECOND_SEARCH = 1, 64
# It looks again after this many steps without an update, and then after twice as many.
_IDLE_STEPS_MIN = 2
# The steps of an optimizer after which the replica looks for copies of the weights in it.
_COPY_STEPS = (1, 2, 4, 8, 64, 512)
# An optimizer is out of use when others have updated its parameters in this many steps without it.
_SUPERSEDED_STEPS_MAX = 16
# This many steps show whether the trainer calls the mesh after each of several optimizers.
_ALTERNATION_STEPS = 128
# State that is known to be no copy of the weights which the optimizer writes back.
_MOMENTS = ("avg", "momentum", "sum", "acc_delta", "exp_inf", "grad", "ax")


class Optimizers:
    """The trainer does not name its optimizers, so they are found by the parameters they hold."""

    def __init__(self, module: torch.nn.Module, has_masters: bool) -> None:
        self._module = module
        self.tracked: list[TrackedOptimizer] = []
        self._by_id: weakref.WeakValueDictionary[int, TrackedOptimizer] = (
            weakref.WeakValueDictionary()
        )
        # Those of other models, by their id and their number of groups.
        self._others: weakref.WeakValueDictionary[Any, Any] = weakref.WeakValueDictionary()
        self.idle_steps = 0  # since the last one in which an optimizer has shown an update
        self._search_after = _IDLE_STEPS_MIN
        self._of_process: list[weakref.ref[Any]] = []
        self._searches_copies = not has_masters
        self.masters = MasterSearch()
        self.state_parts: Mapping[Any, Any] = {}  # of the Mesh's `state`
        self._master_ids: set[int] = set()
        self.are_several = False  # there are optimizers with different parameters
        self._versions: dict[TrackedOptimizer, int] = {}  # of their parameters, in the last step
        self._updaters: set[TrackedOptimizer] | None = (
            set()
        )  # those that stepped then; None: warned
        self._past_updaters: set[TrackedOptimizer] = set()

    def watch(self, step: int) -> None:
        """Call it in each step of this replica, counted from 1."""
        if step == _FIRST_SEARCH or (step == _SECOND_SEARCH and not self.tracked):
            self._search()
            step_calls.listeners[id(self)] = self
        self._note_updates()
        if self._search_after <= self.idle_steps < step:  # a new one may step without a call
            self._search_after = _IDLE_STEPS_MIN if self._search() else 2 * self.idle_steps
        if self._searches_copies and self.masters.found is None:
            self._find_weight_copies(_alive(x for x in self.tracked if x.steps in _COPY_STEPS))
        self.are_several = len({each.ids for each in self.tracked}) > 1
        if self.are_several and self.tracked[-1].steps <= _ALTERNATION_STEPS:
            self._detect_alternation()

    def note_call(self, optimizer: Any, is_wrapper: bool) -> None:
        """For step_calls."""
        if not self._is_tracked(optimizer):
            key = id(optimizer), len(vars(optimizer).get("param_groups", ()))
            if key in self._others or not self._own([optimizer]):
                self._others[key] = optimizer
                return
            self._track(optimizer)
        self._by_id[id(optimizer)].note_call(is_wrapper)

    def note_masters(self, masters: Iterable[torch.Tensor | None]) -> None:
        """An optimizer may hold these float32 copies in place of the parameters."""
        self._master_ids = {id(each) for each in masters if each is not None}
        self._others.clear()

    def release(self) -> None:
        step_calls.listeners.pop(id(self), None)

    def in_use(self) -> list[TrackedOptimizer]:
        """Equal on all ranks, whenever each frees an old optimizer."""
        return [each for each in self.tracked if each.superseded_steps < _SUPERSEDED_STEPS_MAX]

    def alive(self) -> list[Any]:
        return _alive(self.in_use())

    def all_parameters(self) -> list[torch.Tensor]:
        """The parameters of all optimizers of the process, also of other models."""
        alive = [*filter(None, (each() for each in self._of_process)), *_alive(self.tracked)]
        return [value for optimizer in alive for value in _parameters(optimizer)]

    def steps_taken(self) -> int:
        return highest_step(self._present())

    def stepped(self) -> set[int]:
        """The ids of the parameters for which an optimizer has state."""
        return {id(key) for each in self._present() for key, state in _state(each).items() if state}

    def rate(self) -> float:
        """The first learning rate; 0 if there is none, or if to read it would wait for a GPU."""
        rates = [optimizer.param_groups[0].get("lr") for optimizer in _alive(self.in_use())]
        usable = [r for r in rates if r is not None and not getattr(r, "is_cuda", False)]
        return max(map(float, usable), default=0.0)

    @torch.no_grad()
    def heal(self) -> None:
        """The weights were unusable, and are replaced. The optimizer must not spoil them again."""
        for optimizer in _alive(self.tracked):
            for parameter, state in _state(optimizer).items():
                for name, value in state.items():
                    if not _is_like(value, parameter):
                        continue
                    if not _is_moment(name) and not local_part(value).isfinite().all():
                        value.copy_(parameter)
                    elif "momentum" in name or not local_part(value).isfinite().all():
                        value.zero_()

    def _note_updates(self) -> None:
        for each in self.tracked:
            each.watch()
        updaters = [each for each in self.tracked if each.has_updated]
        self.idle_steps = 0 if updaters else self.idle_steps + 1
        for each in list(self.tracked):
            if each.has_updated:
                each.superseded_steps = 0
            elif each.superseded_steps < _SUPERSEDED_STEPS_MAX:
                each.superseded_steps += any(
                    not each.ids.isdisjoint(other.ids) for other in updaters
                )
            elif each.optimizer() is None:
                self.tracked.remove(each)

    @torch.no_grad()
    def _find_weight_copies(self, optimizers: list[Any]) -> None:
        for optimizer in optimizers:
            trained = [value for value in _state(optimizer) if isinstance(value, torch.Tensor)]
            if not trained:
                continue
            parameter = max(trained, key=torch.numel)
            names = optimizer.state[parameter]
            if [x for x in names if self.masters.may_be_master(optimizer, parameter, x)]:
                continue
            for name, value in optimizer.state[parameter].items():
                if _is_moment(name) or not _is_like(value, parameter):
                    continue
                weights = local_part(parameter).float()
                if (local_part(value).to(weights) - weights).norm() < 0.5 * weights.norm():
                    self._searches_copies = False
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
        """A join and a consensus then keep it in line with the weights."""
        shadows = Shadows(self.state_parts, self._module).values()
        return any(each.tensor.data_ptr() == local_part(value).data_ptr() for each in shadows)

    def _detect_alternation(self) -> None:
        before, updated_before = self._versions, self._updaters
        if updated_before is None:
            return
        self._versions = now = {each: each.version() for each in self.tracked}
        self._updaters = {x for x in now if x.has_updated or now[x] != before.get(x, now[x])}
        # After a change of phase the earlier optimizer does not come back.
        comes_back = not self._past_updaters.isdisjoint(self._updaters)
        self._past_updaters = {each for each in self._past_updaters | self._updaters if each in now}
        if updated_before and comes_back and updated_before.isdisjoint(self._updaters):
            self._updaters = None
            _log.warning(
                "mesh.step() follows each of several optimizers. Each call counts as a step, and "
                "changes all weights, also between a forward pass and its backward pass. Call it "
                "once, after the last optimizer",
                extra=ABOUT_MESH_CALLS,
            )

    def _is_tracked(self, optimizer: Any) -> bool:
        known = self._by_id.get(id(optimizer))
        return known is not None and known.optimizer() is optimizer

    def _track(self, optimizer: Any) -> None:
        self._by_id[id(optimizer)] = new = TrackedOptimizer(optimizer)
        self.tracked.append(new)

    def _search(self) -> bool:
        """Returns whether it has found a new one."""
        new = [each for each in self._present() if not self._is_tracked(each)]
        for each in new:
            self._track(each)
        return bool(new)

    def _present(self) -> list[torch.optim.Optimizer]:
        kinds = [torch.optim.Optimizer]
        for kind in kinds:
            kinds += kind.__subclasses__()
        # A list of all objects would break the tuples that other threads are building.
        # isinstance would wake lazy modules and proxies.
        found = [each for each in gc.get_referrers(*kinds) if type(each) in kinds]
        self._of_process = list(map(weakref.ref, found))
        return self._own(found)

    def _own(self, optimizers: list[Any]) -> list[Any]:
        own = self._master_ids.union(map(id, self._module.parameters()))
        return [each for each in optimizers if not own.isdisjoint(map(id, _parameters(each)))]


def highest_step(optimizers: Iterable[torch.optim.Optimizer]) -> int:
    """The highest step count in the optimizers' state, or 0."""
    places = [x for each in optimizers for x in (*_state(each).values(), *each.param_groups)]
    return max((_count(x.get("step")) for x in places if isinstance(x, dict)), default=0)


def _alive(tracked: Iterable[TrackedOptimizer]) -> list[Any]:
    return [found for each in tracked if (found := each.optimizer()) is not None]


def _parameters(optimizer: Any) -> Iterable[torch.Tensor]:
    return (value for group in vars(optimizer).get("param_groups", ()) for value in group["params"])


def _state(optimizer: Any) -> Any:
    """After a load, ZeroRedundancyOptimizer has None for the parameters of other ranks."""
    return {key: x for key, x in getattr(optimizer, "state", {}).items() if x is not None}


def _count(value: Any) -> int:
    """An optimizer may call something else "step", such as its last update."""
    if isinstance(value, torch.Tensor) and value.numel() == 1:
        value = local_part(value).item()
    return int(value) if isinstance(value, (int, float)) and 0 <= value < 2**46 else 0


def _is_moment(name: object) -> bool:
    return any(part in str(name) for part in _MOMENTS)


def _is_like(value: Any, parameter: Any) -> bool:
    is_float = isinstance(value, torch.Tensor) and value.is_floating_point()
    return is_float and isinstance(parameter, torch.Tensor) and value.shape == parameter.shape
