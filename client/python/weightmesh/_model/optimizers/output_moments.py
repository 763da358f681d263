"""Gives Adam's second moment of a language model's output layer the memory that it has under DDP.

Adam divides a gradient by its recent size, over about 1 / (1 - beta2) steps. Each of n replicas
sees only an n-th of DDP's tokens in that time, so a rare token is often missing from Adam's memory.
Adam then scales up the softmax's tiny push against that token, and scales down the large gradient
when the token does occur. Averaging the replicas does not remove this bias, and the model learns
rare tokens badly.

So in pretraining the output layer's beta2 rises towards beta2 ** (1 / n), which remembers as many
tokens as DDP does. This wraps the functions that torch.optim.Adam and AdamW call for each parameter
group. So the script's `param_groups` never change, and its optimizer state stays valid without us.
"""

from __future__ import annotations

import functools
import importlib
import logging
import weakref
from typing import Any, Callable
from collections.abc import Iterable

import torch
from torch.compiler import is_compiling

_log = logging.getLogger("weightmesh")


class OutputMoments:
    """The output layers of one model. While `replicas` is 1, Adam treats them as usual."""

    def __init__(self) -> None:
        self.replicas = 1
        self._parameters: dict[int, torch.Tensor] = {}  # by id
        # By a parameter's id: the tensor in which Adam counts its steps, and our copy of the count.
        self._counts: dict[int, tuple[torch.Tensor, int]] = {}

    def set_layers(self, parameters: Iterable[torch.Tensor]) -> None:
        self.release()
        self._parameters = {id(each): each for each in parameters}
        _owners.update(dict.fromkeys(self._parameters, self))

    def set_replicas(self, count: int) -> None:
        """Call it after each sync, with the same `count` on all ranks of the replica."""
        if count > 1 and self.replicas == 1 and self._parameters:
            _log.info("Adam's beta2 for the output layer rises to beta2 ** (1 / replicas)")
            _wrap_adam()
        self.replicas = max(count, 1)

    def release(self) -> None:
        for key in self._parameters:
            if _owners.get(key) is self:
                del _owners[key]
        self._parameters, self._counts = {}, {}

    def next_beta2(self, parameter: torch.Tensor, counter: torch.Tensor, beta2: float) -> float:
        """The value for the update that is about to happen. `counter` is Adam's `step` entry."""
        known, step = self._counts.get(id(parameter), (None, 0))
        if known is not counter:  # reading it may sync a GPU, so that happens only for a new state
            step = int(counter)
        step += 1
        self._counts[id(parameter)] = counter, step
        # At step t the memory is at most t steps long. Adam's bias correction assumes a constant
        # beta2, so a sudden change would give wrong step sizes. Along this ramp an update is at
        # most a fifth too short, and the state can be resumed with any number of replicas.
        ramp = 1 - 1 / step
        # The moment has the parameter's type. With a higher beta2, rounding would undo its decay.
        highest = 1 - torch.finfo(parameter.dtype).eps
        return max(beta2, min(ramp, highest, float(beta2 ** (1 / self.replicas))))


# By the id of an output layer's parameter.
_owners: weakref.WeakValueDictionary[int, OutputMoments] = weakref.WeakValueDictionary()


@functools.cache
def _wrap_adam() -> None:
    """Runs once. In PyTorch 2.6, AdamW has a function of its own; later it calls that of Adam."""
    for name in "adam", "adamw":
        module = importlib.import_module(f"torch.optim.{name}")
        setattr(module, name, _with_output_layers_apart(getattr(module, name)))


def _with_output_layers_apart(adam: Callable[..., None]) -> Callable[..., None]:
    """`adam` takes six parallel lists: parameters, gradients, three kinds of moments, and steps."""

    @functools.wraps(adam)
    def update(*lists: list[torch.Tensor], **options: Any) -> None:
        if is_compiling() or not _can_change_beta2(lists, options):
            return adam(*lists, **options)
        parameters, *_, counters = lists
        places_by_beta2: dict[float, list[int]] = {}
        for place, parameter in enumerate(parameters):
            beta2 = options["beta2"]
            if (owner := _owners.get(id(parameter))) is not None:
                beta2 = owner.next_beta2(parameter, counters[place], beta2)
            places_by_beta2.setdefault(beta2, []).append(place)
        for beta2, places in places_by_beta2.items():
            # The list of AMSGrad's moments is empty unless that variant is used.
            chosen = [[each[k] for k in places] if each else [] for each in lists]
            adam(*chosen, **{**options, "beta2": beta2})

    return update


def _can_change_beta2(lists: tuple[list[torch.Tensor], ...], options: dict[str, Any]) -> bool:
    """False for a call in an unknown form, and for one that a CUDA graph or autograd may record."""
    is_known_form = len(lists) == 6 and all(isinstance(each, list) for each in lists)
    is_recorded = options.get("capturable") or options.get("differentiable")
    return is_known_form and isinstance(options.get("beta2"), float) and not is_recorded
