"""Recognizes an optimizer that updates master copies in place of a model's parameters.

Such a script overwrites the parameters from the copies in each step, which undoes every sync
between machines. The copies may be separate tensors or flat buffers with padding, may be divided
among several optimizers, and may stand for only some parameters. In each case they equal their
parameters until the optimizer's first step, so that is when `holds_master_copies` must be asked.

`keeps_own_iterate` recognizes optimizers whose state has the same effect. It must be asked after
the first step, which creates that state.
"""

from __future__ import annotations

import torch
from torch.optim import Optimizer

from ..._values.encoding import is_plain_tensor
from ..._values.values import local_part
from .models import Models, parameters_of, share_memory

# This many consecutive values do not recur by chance among billions, even in bfloat16.
_WINDOW = 8
# A single window may span two parameters of a flat buffer, or lie in a constant one.
_WINDOWS = 5
# The state entries of MADGRAD with momentum, Mirror MADGRAD, and D-Adaptation's SGD and AdaGrad.
_OWN_ITERATE_KEYS = {"x0", "grad_sum_sq"}, {"z", "grad_sum_sq"}, {"x0", "z"}, {"x0", "sk"}


def holds_master_copies(optimizer: Optimizer, models: Models) -> bool:
    """Whether the optimizer has copies of trained parameters that no optimizer updates."""
    trained = models.trained()
    held = {id(x) for each in models.all_optimizers() for x in parameters_of(each)}
    unheld = [x for x in trained if id(x) not in held]
    if not unheld:
        return False
    ids = set(map(id, trained))
    # A flat buffer that the parameters are views of is no copy, because syncs change it too.
    foreign = [
        x for x in parameters_of(optimizer) if id(x) not in ids and not share_memory([x], trained)
    ]
    # Only the size gives away the copy of a tiny or constant model.
    if len(unheld) == len(trained) and _size(foreign) == _size(trained):
        return True
    updated = _plain_values([x for x in foreign if x.grad is not None])
    windows = _varied_windows(max(updated, key=torch.numel).reshape(-1)) if updated else []
    return any(_contains(x, window) for x in _plain_values(unheld) for window in windows)


def keeps_own_iterate(optimizer: Optimizer) -> bool:
    """Whether the optimizer pulls the weights to a point that it computes from its state alone.

    That erases a sync within some ten steps, which looks like training from outside. So such
    optimizers are recognized by the names in their state.
    """
    states = (each for each in getattr(optimizer, "state", {}).values() if isinstance(each, dict))
    return any(keys <= state.keys() for state in states for keys in _OWN_ITERATE_KEYS)


def _size(tensors: list[torch.Tensor]) -> int:
    return sum(map(torch.numel, tensors))


def _plain_values(tensors: list[torch.Tensor]) -> list[torch.Tensor]:
    """This rank's values of the tensors that are ordinary, dense and real."""
    values = (local_part(x).detach() for x in tensors)
    return [x for x in values if is_plain_tensor(x) and x.is_floating_point()]


def _varied_windows(flat: torch.Tensor) -> list[torch.Tensor]:
    """Evenly spaced runs of values. Those that repeat values, such as zeros, prove nothing."""
    starts = {(len(flat) - _WINDOW) * k // _WINDOWS for k in range(_WINDOWS)}
    windows = (flat[start : start + _WINDOW] for start in starts if start >= 0)
    return [window for window in windows if len(set(window.tolist())) >= _WINDOW - 1]


def _contains(tensor: torch.Tensor, window: torch.Tensor) -> bool:
    """Whether the window's values, rounded to the tensor's type, follow each other in it."""
    flat, window = tensor.reshape(-1), window.to(tensor)
    if len(flat) < _WINDOW:
        return False
    runs = flat.unfold(0, _WINDOW, 1)
    candidates = runs[runs[:, 0] == window[0]]
    return bool((candidates == window).all(dim=1).any())
