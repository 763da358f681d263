"""Models: the modules that a script has wrapped in DistributedDataParallel, and its optimizers."""

from __future__ import annotations

import contextlib
import gc
import weakref
from typing import Any, Iterator

import torch


def parameters_of(optimizer: Any) -> list[torch.Tensor]:
    return [x for group in vars(optimizer).get("param_groups", ()) for x in group["params"]]


class Models:
    """It keeps none of them alive. All lists have the same order on all ranks."""

    def __init__(self) -> None:
        self._wrappers: list[tuple[weakref.ref[Any], set[int]]] = []  # with what each trains
        self._optimizers: list[weakref.ref[Any]] = []
        self.parts: set[int] = set()  # the ids of all wrappers and submodules in training

    def __len__(self) -> int:
        return len(self._wrappers)

    def __contains__(self, wrapper: object) -> bool:
        return any(each() is wrapper for each, _ in self._wrappers)

    def add(self, wrapper: torch.nn.Module) -> None:
        trained = {id(each) for each in wrapper.parameters() if each.requires_grad}
        self._wrappers.append((weakref.ref(wrapper), trained))

    def add_optimizer(self, optimizer: Any) -> None:
        self._optimizers = [x for x in self._optimizers if x() not in (None, optimizer)]
        self._optimizers.append(weakref.ref(optimizer))

    def wrappers(self) -> list[Any]:
        return [each() for each, _ in self._wrappers if each() is not None]

    def settle(self) -> list[torch.nn.Module]:
        """The modules that are trained from now on. Ranks may free old ones at different times."""
        if len(self._wrappers) > 1:
            gc.collect()
        self._wrappers = [each for each in self._wrappers if each[0]() is not None]
        self.parts = {id(part) for each in self.wrappers() for part in each.modules()}
        return list({id(each.module): each.module for each in self.wrappers()}.values())

    def trained(self) -> list[torch.Tensor]:
        ids = {key for _, trained in self._wrappers for key in trained}
        return [x for each in self.wrappers() for x in each.parameters() if id(x) in ids]

    def is_trained_by(self, optimizer: Any) -> bool:
        own = set(map(id, parameters_of(optimizer)))
        return any(own & trained for _, trained in self._wrappers)

    def all_optimizers(self) -> list[Any]:
        return [each() for each in self._optimizers if each() is not None]

    def optimizers(self) -> list[Any]:
        return list(filter(self.is_trained_by, self.all_optimizers()))

    @contextlib.contextmanager
    def thawed(self) -> Iterator[None]:
        """A GAN may freeze each model while it trains the other."""
        frozen = [each.requires_grad_() for each in self.trained() if not each.requires_grad]
        try:
            yield
        finally:
            for each in frozen:
                each.requires_grad_(False)
