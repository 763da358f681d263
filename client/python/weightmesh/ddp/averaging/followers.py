"""Followers: finds the modules that follow the trained model, such as its moving average (EMA).

Under torchrun all ranks compute such a module from equal weights, so it is equal on all of them.
Under `weightmesh run --ddp` each machine computes it from its own weights. So the machines average
a follower when the script evaluates or saves it, and when the training ends.

A *follower* has the shapes of the model's parameters, or of its trained ones, and changes without
being trained. A frozen reference model, a snapshot or a loaded checkpoint needs no average. Nor
does a module that only some ranks update.

The hooks `note` each module that the script copies, loads, moves or evaluates. A module's *name*
says at which line and step that first happened, so it is equal on all ranks that have the module.
"""

from __future__ import annotations

import collections
import contextlib
import dataclasses
import math
import weakref
from typing import Callable
from collections.abc import Iterable, Iterator

import torch
from torch.nn import Module

from ..._values.values import local_part
from ..base.call_site import CallSite
from ..collectives.module_sync import parameter_checksum
from ..script.models import Models, parameters_of, share_memory

# Loads that follow each other within so many steps are the updates of a moving average.
_UPDATE_STEPS_MAX = 16
# So many elements show whether a step has updated a follower.
_PROBED_ELEMENTS = 64


@dataclasses.dataclass
class Follower:
    """A module that has the model's shapes."""

    module: weakref.ref[Module]
    name: str
    positions: list[int]  # of the parameters that match the model's trained ones
    probed_name: str  # of the last of those, which each update changes, unlike an embedding's rows
    settled_checksum: int = 0  # when it was last found, loaded or averaged
    loaded_step: float = -math.inf
    _values_before_update: torch.Tensor | None = None

    def parameters(self) -> list[torch.Tensor]:
        """Empty if the script has deleted the module, or changed its layers."""
        found = [] if (module := self.module()) is None else list(module.parameters())
        return [found[k] for k in self.positions] if len(found) > self.positions[-1] else []

    def buffers(self) -> list[torch.Tensor]:
        return [] if (module := self.module()) is None else list(module.buffers())

    def checksum(self) -> int:
        return parameter_checksum(self.parameters())

    def settle(self) -> None:
        """It needs no average until it changes again."""
        self.settled_checksum = self.checksum()

    def expect_update(self) -> None:
        """Makes `is_updated` false until the next change. It does not wait for a GPU."""
        self._values_before_update = self._probe().clone()

    def is_updated(self) -> bool:
        now, before = self._probe(), self._values_before_update
        return before is not None and not torch.equal(now, before.to(now))

    def _probe(self) -> torch.Tensor:
        """A few of its values. Empty if the script has deleted the module, or that layer."""
        if (module := self.module()) is not None:
            with contextlib.suppress(AttributeError):
                values: torch.Tensor = local_part(module.get_parameter(self.probed_name))
                return values.detach().flatten()[:_PROBED_ELEMENTS]
        return torch.empty(0)


class Followers:
    """One rank's registry. It holds only weak references."""

    def __init__(self, models: Models) -> None:
        self._models = models
        # It is called with each module that has the model's shapes. The hooks set it.
        self.on_found: Callable[[Module], None] = lambda module: None
        self._seen: weakref.WeakValueDictionary[int, Module] = weakref.WeakValueDictionary()
        self._origins: dict[int, str] = {}  # the line and the step of each, by id
        self._unexamined: list[int] = []
        # By id. A module and a wrapper around it share one Follower.
        self._followers: dict[int, Follower] = {}

    def note(self, module: Module, step: int) -> None:
        if id(module) not in self._seen:
            self._seen[id(module)] = module
            self._origins[id(module)] = f"{CallSite().id} {step}"
            self._followers.pop(id(module), None)  # Python reuses the id of a deleted module
            self._unexamined.append(id(module))

    def on_load(self, module: Module, step: int) -> None:
        """A checkpoint must stay as it is, because other ranks may load another one, or none."""
        if follower := self._followers.get(id(module)):
            if not 0 < step - follower.loaded_step <= _UPDATE_STEPS_MAX:
                follower.settle()
            follower.loaded_step = step

    def on_new_run(self) -> None:
        """Another model is trained now, so other modules may follow it."""
        self._followers.clear()
        self._unexamined = list(self._seen)

    def on_step_start(self) -> None:
        self.examine_new()
        for follower in self._followers.values():
            follower.expect_update()

    def examine_new(self) -> None:
        """Compares the modules that were noted since the last call with the trained models."""
        keys, self._unexamined = self._unexamined, []
        # A script may make a loss module in each step, which must cost next to nothing.
        modules = [x for x in map(self._seen.get, keys) if x is not None and [*x.parameters()]]
        if not modules:
            return
        self._origins = {key: self._origins[key] for key in list(self._seen)}
        self._followers = {k: x for k, x in self._followers.items() if k in self._seen}
        positions, trained = dict(self._positions_by_shapes()), self._models.trained()
        for module in modules:
            parameters = list(module.parameters())
            matching = positions.get(_shapes(parameters))
            if matching and not share_memory([parameters[k] for k in matching], trained):
                self._add(module, matching)

    def of(self, module: Module) -> list[Follower]:
        """The module's Follower, if it has one."""
        self.examine_new()
        return [each] if (each := self._followers.get(id(module))) else []

    def holding(self, tensors: list[torch.Tensor]) -> list[Follower]:
        return [each for each in self.all() if share_memory(each.parameters(), tensors)]

    def all(self) -> list[Follower]:
        """Leaves out the modules that each rank trains by itself, which differ under DDP, too."""
        self.examine_new()
        if not self._followers:
            return []
        updated = {id(x) for each in self._models.all_optimizers() for x in parameters_of(each)}

        def follows(parameter: torch.Tensor) -> bool:
            is_sharded = local_part(parameter) is not parameter
            is_trained = parameter.grad is not None or id(parameter) in updated
            return not is_trained and is_sharded == self._models.is_sharded

        named = {each.name: each for each in self._followers.values()}
        return [x for x in named.values() if (own := x.parameters()) and all(map(follows, own))]

    def changed(self) -> dict[str, int]:
        """The checksum of each follower that may need an average, by its name."""
        checksums = ((each, each.checksum()) for each in self.all())
        return {each.name: now for each, now in checksums if now != each.settled_checksum}

    def updated(self) -> list[str]:
        """The names of those that the script has changed since its last step began."""
        return [each.name for each in self.all() if each.is_updated()]

    def _add(self, module: Module, positions: list[int]) -> None:
        origin = self._origins[id(module)]
        known = {each.name: each for each in self._followers.values()}.values()
        earlier = collections.Counter(each.name.rpartition(" ")[0] for each in known)[origin]
        probed_name, _ = list(module.named_parameters())[positions[-1]]
        new = Follower(weakref.ref(module), f"{origin} {earlier}", positions, probed_name)
        new.settle()
        same = (each for each in known if share_memory(each.parameters(), new.parameters()))
        self._followers[id(module)] = next(same, new)
        self.on_found(module)

    def _positions_by_shapes(self) -> Iterator[tuple[tuple[torch.Size, ...], list[int]]]:
        """The shapes that a follower may have, each with the positions of the trained ones."""
        trained = set(map(id, self._models.trained()))
        for wrapper in self._models.wrappers():
            parameters = list(wrapper.parameters())
            positions = [k for k, each in enumerate(parameters) if id(each) in trained]
            yield _shapes(parameters[k] for k in positions), list(range(len(positions)))
            yield _shapes(parameters), positions


def _shapes(parameters: Iterable[torch.Tensor]) -> tuple[torch.Size, ...]:
    """Leaves out the parameters that have no values yet."""
    return tuple(x.shape for x in parameters if not (torch.nn.parameter.is_lazy(x) or x.is_meta))
