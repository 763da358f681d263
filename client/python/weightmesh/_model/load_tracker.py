"""Notices load_state_dict by hooks that copies and pickles of the model do not get."""

from __future__ import annotations

import functools
from collections import OrderedDict, deque
from typing import Any, Sequence

import torch

from .weights import Load

_HABIT_EXCHANGES = 2


class LoadTracker:
    def __init__(self) -> None:
        self._modules: dict[int, torch.nn.Module] = {}  # that were loaded, by id
        self._tensors: set[int] | None = None  # the ids of those from `add`
        self._earlier: deque[frozenset[int]] = deque([frozenset()], _HABIT_EXCHANGES)  # those ids
        self._registered: list[tuple[Any, Any]] = []  # a module's hooks, and the handle of this one

    def __call__(self, module: torch.nn.Module, *unused: Any) -> None:
        self._modules[id(module)] = module

    def add(self, tensors: Sequence[torch.Tensor]) -> None:
        """Counts as a load of these tensors, even if there are none."""
        self._tensors = {*(self._tensors or ()), *map(id, tensors)}

    def has_any(self) -> bool:
        return bool(self._modules or self._tensors)

    def take(self, tensors: Sequence[torch.Tensor]) -> Load | None:
        """Those of the `tensors` that were loaded since the last call."""
        modules, self._modules = self._modules, {}
        added, self._tensors = self._tensors, None
        is_habit = all(modules.keys() <= each for each in self._earlier)
        self._earlier.append(frozenset(modules))
        if not modules and added is None:
            return None
        members = (each for one in modules.values() for each in (one._parameters, one._buffers))
        loaded = {id(value) for each in members for value in each.values()}.union(added or ())
        return Load(
            frozenset(k for k, value in enumerate(tensors) if id(value) in loaded), is_habit
        )

    def watch(self, model: torch.nn.Module) -> None:
        for module in model.modules():
            if module._parameters or module._buffers:
                hooks: Any = module._load_state_dict_post_hooks
                self._registered.append((hooks, module.register_load_state_dict_post_hook(self)))
                # Otherwise the file of torch.save(model) would need this package.
                hooks.__reduce_ex__ = functools.partial(_reduce_to_others, hooks)

    def release(self) -> None:
        while self._registered:
            hooks, handle = self._registered.pop()
            handle.remove()
            if not any(isinstance(hook, LoadTracker) for hook in hooks.values()):
                del hooks.__reduce_ex__


def _reduce_to_others(hooks: Any, protocol: int) -> tuple[Any, ...]:
    others = [item for item in hooks.items() if not isinstance(item[1], LoadTracker)]
    return OrderedDict, (), None, None, iter(others)
