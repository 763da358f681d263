"""Follows the updates of PyTorch's optimizers, by the version counters of their parameters."""

from __future__ import annotations

import ctypes
import logging
import re
from typing import Any, Iterable, Sequence

import torch

_log = logging.getLogger("weightmesh")

# So many steps show whether most calls of `step` follow no update. The first ones do not count,
# because a GradScaler skips them.
_FIRST_STEP, _LAST_STEP = 17, 48
_SEEN_STEPS_MAX = 1024
_WATCHED_MAX = 4  # parameters of a group, besides its last
# These classes take rate * weight_decay off the weights. Others with similar names take less, as
# AdamWScheduleFree does, and to correct too much would make the weights grow.
_DECOUPLED = re.compile(r"(Fused|Paged)?(AdamW|Muon|Lion)(\d+bit)?")
_LIKE_ADAM = re.compile(r"(Fused|Paged)?(AdamW?|Muon|Lion)(\d+bit)?")


class _Group:
    """A parameter group, and those of its parameters that the mesh mixes."""

    def __init__(self, optimizer: Any, number: int, places: dict[int, int]) -> None:
        self._optimizer, self._number = optimizer, number
        own = [each for each in self._options()["params"] if id(each) in places]
        # Half precision rounds the decay away.
        self.places = [places[id(each)] for each in own if each.element_size() > 2]
        self._watched = own[:: len(own) // _WATCHED_MAX + 1] + own[-1:]
        self.version = self.read_version()
        self.is_like_adam = bool(own and _LIKE_ADAM.fullmatch(type(optimizer).__name__))
        self.decay = 0.0  # the sum over all updates

    def read_version(self) -> int:
        """A fused optimizer raises only the versions of its counters."""
        state = getattr(self._optimizer, "state", {})
        states = [each for each in map(state.get, self._watched) if isinstance(each, dict)]
        tensors = [*self._watched, *(each.get("step") for each in states)]
        return sum(getattr(each, "_version", 0) for each in tensors)

    def add_decay(self) -> None:
        """Counts none for an optimizer whose decay is unknown, or if to read it would wait."""
        options, name = self._options(), type(self._optimizer).__name__
        rate, decay = options.get("lr"), options.get("weight_decay")
        if not all(map(_is_at_hand, (rate, decay))):
            return
        if options.get("decoupled_weight_decay", _DECOUPLED.fullmatch(name)):
            self.decay += float(rate * decay)

    def _options(self) -> Any:
        """load_state_dict replaces the dictionaries, and a script may remove one."""
        groups = self._optimizer.param_groups
        return groups[self._number] if self._number < len(groups) else {}


class Updates:
    """`parameters` are the tensors of the mesh, in its order."""

    def __init__(self, parameters: Sequence[Any]) -> None:
        self.sums_decay = False
        self._decays = (ctypes.c_double * len(parameters))()
        self._groups: list[_Group] = []
        self._steps = 0
        self._updates: int | None = 0  # from _FIRST_STEP on; None: they are judged

    def follow(self, optimizers: Iterable[Any], parameters: Sequence[Any]) -> None:
        """Call it when the optimizers or the parameters are new."""
        places = {id(each): k for k, each in enumerate(parameters)}
        self._groups = [
            _Group(optimizer, number, places)
            for optimizer in optimizers
            for number in range(len(optimizer.param_groups))
        ]

    def watch(self) -> None:
        """Call it in each step."""
        if not self._is_watching():
            return
        self._steps += 1
        updated = [group for group in self._groups if group.version != group.read_version()]
        for group in updated:
            group.version = group.read_version()
            group.add_decay()
        if self._updates is not None and self._steps >= _FIRST_STEP:
            self._count(self._updates + bool(updated))

    def after_mix(self) -> None:
        """The mesh has raised the versions."""
        for group in self._groups if self._is_watching() else ():
            group.version = group.read_version()

    def decays(self) -> int | None:
        """weightmesh_weights.decay. The library is cautious with a trainer that gives none."""
        if not (self.sums_decay and any(group.is_like_adam for group in self._groups)):
            return None
        for group in self._groups:
            for place in group.places if group.decay else ():  # a wrapper has the same, and none
                self._decays[place] = group.decay
        return ctypes.addressof(self._decays)

    def _is_watching(self) -> bool:
        return self.sums_decay or self._updates is not None

    def _count(self, updates: int) -> None:
        """An optimizer that writes through `data` shows no update at all, and is not judged."""
        self._updates, steps = updates, self._steps - _FIRST_STEP + 1
        if self._steps < _LAST_STEP or (updates < 2 and self._steps < _SEEN_STEPS_MAX):
            return
        self._updates = None
        if 2 <= updates <= 0.6 * steps:
            _log.warning(
                "only %d of %d calls of mesh.step() have followed an update of the weights. Each "
                "call counts as a step, and may exchange the model. With gradient accumulation, "
                "call it only after optimizer.step()",
                updates,
                steps,
            )


def _is_at_hand(value: Any) -> bool:
    return isinstance(value, (int, float)) or (torch.is_tensor(value) and not value.is_cuda)
