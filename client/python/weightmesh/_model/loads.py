"""Notices load_state_dict by hooks that copies and pickles of the model do not get."""

from __future__ import annotations

import functools
from collections import OrderedDict
from typing import Any

import torch


class Loads:
    def __init__(self) -> None:
        self.was_loaded = False
        self._places: list[tuple[Any, Any]] = []  # a module's hooks, and the handle of this one

    def __call__(self, *unused: Any) -> None:
        self.was_loaded = True

    def watch(self, model: torch.nn.Module) -> None:
        for module in model.modules():
            if module._parameters:
                hooks: Any = module._load_state_dict_post_hooks
                self._places.append((hooks, module.register_load_state_dict_post_hook(self)))
                # Otherwise the file of torch.save(model) would need this package.
                hooks.__reduce_ex__ = functools.partial(_reduce_to_others, hooks)

    def release(self) -> None:
        while self._places:
            hooks, handle = self._places.pop()
            handle.remove()
            if not any(isinstance(hook, Loads) for hook in hooks.values()):
                del hooks.__reduce_ex__


def _reduce_to_others(hooks: Any, protocol: int) -> tuple[Any, ...]:
    others = [item for item in hooks.items() if not isinstance(item[1], Loads)]
    return OrderedDict, (), None, None, iter(others)
