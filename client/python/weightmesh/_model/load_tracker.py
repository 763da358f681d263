"""Detects when the script calls load_state_dict on the model during training.

The *outer optimizer*, which applies momentum to the averaged updates of all replicas, must know
that. Otherwise it would take the jump in the weights for progress, and continue it. So the Mesh
asks this tracker before each sync. The detection uses load hooks, which copies and pickles of the
model do not inherit.
"""

from __future__ import annotations

import functools
from collections import OrderedDict, deque
from typing import TYPE_CHECKING, Any
from collections.abc import Sequence

import torch

from .weights import Load

if TYPE_CHECKING:
    from torch.utils.hooks import RemovableHandle

# A load that also came before this many earlier syncs is part of the training loop, as when a
# teacher is refreshed in each step. Load.is_habit reports that.
_HABIT_EXCHANGES = 2


class LoadTracker:
    """It is itself the hook. `watch` installs it, `take` collects, and `release` removes it."""

    def __init__(self) -> None:
        self._modules: dict[int, torch.nn.Module] = {}  # loaded since the last `take`, by id
        self._tensors: set[int] | None = None  # the ids of the tensors given to `add`
        # The ids of the modules that were loaded before each of the last syncs.
        self._earlier: deque[frozenset[int]] = deque([frozenset()], _HABIT_EXCHANGES)
        # Each module's hook dict, and our handle.
        self._registered: list[tuple[Any, RemovableHandle]] = []

    def __call__(self, module: torch.nn.Module, *unused: object) -> None:
        self._modules[id(module)] = module

    def add(self, tensors: Sequence[torch.Tensor]) -> None:
        """Records a load that bypassed the hooks. An empty list also counts as a load."""
        self._tensors = {*(self._tensors or ()), *map(id, tensors)}

    def has_any(self) -> bool:
        return bool(self._modules or self._tensors)

    def take(self, tensors: Sequence[torch.Tensor]) -> Load | None:
        """Which of `tensors` were loaded since the last call, by index. None: there was no load."""
        modules, self._modules = self._modules, {}
        added, self._tensors = self._tensors, None
        is_habit = all(modules.keys() <= each for each in self._earlier)  # see _HABIT_EXCHANGES
        self._earlier.append(frozenset(modules))
        if not modules and added is None:
            return None
        loaded = set(added or ())
        for module in modules.values():
            loaded.update(map(id, (*module._parameters.values(), *module._buffers.values())))

        return Load(
            frozenset(k for k, value in enumerate(tensors) if id(value) in loaded), is_habit
        )

    def watch(self, model: torch.nn.Module) -> None:
        for module in model.modules():
            if module._parameters or module._buffers:
                hooks: Any = module._load_state_dict_post_hooks
                self._registered.append((hooks, module.register_load_state_dict_post_hook(self)))
                # Leave our hook out of pickles, or a file from torch.save(model) would need
                # weightmesh.
                hooks.__reduce_ex__ = functools.partial(_reduce_to_others, hooks)

    def release(self) -> None:
        while self._registered:
            hooks, handle = self._registered.pop()
            handle.remove()
            if not any(isinstance(hook, LoadTracker) for hook in hooks.values()):
                del hooks.__reduce_ex__


def _reduce_to_others(hooks: Any, protocol: int) -> tuple[object, ...]:
    """`__reduce_ex__` for a hook dict, which pickles all hooks except ours."""
    others = [item for item in hooks.items() if not isinstance(item[1], LoadTracker)]
    return OrderedDict, (), None, None, iter(others)
