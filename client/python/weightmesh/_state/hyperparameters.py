"""Reads, writes and replays the hyperparameters of an optimizer and its schedulers, as plain data.

settings.py uses this to apply a script's edited learning rate or schedule on a resume. The objects
come from Mesh's `state`, and need not derive from PyTorch's classes. PyTorch is not imported.
"""

from __future__ import annotations

import math
import warnings
from typing import TYPE_CHECKING, Any, NamedTuple
from collections.abc import Mapping

from .._base.types import StateKey
from .._values.objects import CodeRestorer, Split
from .._values.values import is_tensor
from .schedules import copy_containers, get_rates

if TYPE_CHECKING:
    import torch

# Keys of a parameter group that never count as edits. The flags choose an implementation, and the
# loaded tensors are on the device that the saved one needs.
_NO_SETTINGS = "params", "param_names", "foreach", "fused", "capturable", "differentiable"
_CLOSE = 1e-6  # a relative tolerance, because a rate may be a float32 tensor


class Hyperparameters(NamedTuple):
    """The settings of one optimizer and its schedulers, as plain data."""

    groups: list[dict[str, Any]]  # the parameter groups, without their parameters
    schedulers: dict[StateKey, dict[str, Any]]  # their state_dicts, by their names in `state`


class ScheduledOptimizer:
    """One optimizer, and the schedulers that act on it."""

    def __init__(self, optimizer: torch.optim.Optimizer) -> None:
        self.optimizer = optimizer
        self.schedulers: dict[StateKey, Any] = {}  # by their names in `state`

    def class_name(self) -> str:
        """The optimizer's class, without a wrapper such as that of accelerate."""
        return type(getattr(self.optimizer, "optimizer", self.optimizer)).__name__

    def scheduler_class_names(self) -> dict[StateKey, str]:
        return {name: _scheduler_class_name(each) for name, each in self.schedulers.items()}

    def fits(self, groups: list[dict[str, Any]]) -> bool:
        """Whether the optimizer has as many parameter groups as `groups`."""
        return len(groups) == len(self.optimizer.param_groups)

    def read(self) -> Hyperparameters:
        """A plain copy of the present settings of the optimizer and its schedulers."""
        groups = [
            {
                k: x
                for k, x in _without_tensors(_without(group, _NO_SETTINGS)).items()
                if _is_setting(x)
            }
            for group in self.optimizer.param_groups
        ]
        # Split leaves out the functions, such as the lambdas of LambdaLR.
        states = {
            k: _without_tensors(Split(x.state_dict()).data) for k, x in self.schedulers.items()
        }
        return Hyperparameters(groups, states)

    def write(self, values: Hyperparameters) -> None:
        """The inverse of `read`. The schedulers keep their own functions and tensors."""
        for name, state in values.schedulers.items():
            if name in self.schedulers:
                own = self.schedulers[name].state_dict()
                # CodeRestorer puts the scheduler's own functions back.
                state = _with_tensors(CodeRestorer(own).join(copy_containers(state), None), own)
                self.schedulers[name].load_state_dict(state)
        for group, settings in zip(self.optimizer.param_groups, values.groups):
            for key, value in settings.items():
                # In place, because a compiled optimizer has its address.
                if is_tensor(group.get(key)):
                    group[key].fill_(value)
                elif not is_close(_without_tensors(group.get(key)), value) or key == "lr":
                    group[key] = _with_tensors(value, group.get(key))

    def replay(
        self, first: Hyperparameters, counts: Mapping[StateKey, int | None]
    ) -> Hyperparameters:
        """Resets the schedulers to `first`, steps them to `counts`, and returns the result."""
        self.write(first)
        moves = {
            name: count - (step_count(first.schedulers[name]) or 0)
            for name, count in counts.items()
            if count is not None and name in first.schedulers
        }
        most = max(moves.values(), default=0)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that no optimizer step came first
            for k in range(most):
                # Interleave them evenly, because one may count steps and another epochs.
                for name, count in moves.items():
                    # True in exactly `count` of the `most` iterations, at even intervals.
                    if (k + 1) * count // most > k * count // most:
                        self.schedulers[name].step()
        groups, states = self.read()
        return Hyperparameters(groups, {name: states[name] for name in counts})

    def refresh_last_lr(self, names: list[StateKey]) -> None:
        """Makes get_last_lr() of these schedulers return the optimizer's present rates."""
        for name in names:
            if hasattr(self.schedulers[name], "_last_lr"):
                self.schedulers[name]._last_lr = get_rates(self.optimizer)


def has_new_function(scheduler: Any) -> bool:
    """Detects an edited LambdaLR function. The checkpoint lacks it, but has its last result."""
    if any(map(has_new_function, getattr(scheduler, "_schedulers", ()))):
        return True
    if "LambdaLR" not in (kind.__name__ for kind in type(scheduler).__mro__):
        return False
    # The scheduler has loaded the checkpoint, so `_last_lr` is the old function's result.
    rows = zip(scheduler.lr_lambdas, scheduler.base_lrs, getattr(scheduler, "_last_lr", ()))
    return scheduler.last_epoch > 0 and any(
        not is_close(float(base * function(scheduler.last_epoch)), float(rate))
        for function, base, rate in rows
        if not getattr(function, "__dict__", None)  # a callable object may count its calls
    )


def step_count(state: object) -> int | None:
    """How often a scheduler has stepped. None if it needs an argument, like ReduceLROnPlateau."""
    if not isinstance(state, Mapping) or "patience" in state:
        return None
    if "last_epoch" not in state and state.get("_schedulers"):  # ChainedScheduler
        return step_count(state["_schedulers"][0])
    return int(state["last_epoch"]) if "last_epoch" in state else None


def is_close(first: object, second: object) -> bool:
    """Compares nested values, with a tolerance for floats. Two NaNs count as the same."""
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        return first.keys() == second.keys() and all(is_close(first[k], second[k]) for k in first)
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        return len(first) == len(second) and all(map(is_close, first, second))
    if isinstance(first, float) and isinstance(second, (int, float)):
        are_nan = first != first and second != second
        return math.isclose(first, second, rel_tol=_CLOSE) or are_nan
    if hasattr(first, "tolist") or hasattr(second, "tolist"):
        return is_close(*(x.tolist() if hasattr(x, "tolist") else x for x in (first, second)))
    return bool(first == second)


def _scheduler_class_name(scheduler: object) -> str:
    """The name of the scheduler's class, with those of the schedulers that it combines."""
    inner = ", ".join(map(_scheduler_class_name, getattr(scheduler, "_schedulers", ())))
    return type(scheduler).__name__ + (f"({inner})" if inner else "")


def _without(values: Mapping[str, object], keys: tuple[str, ...]) -> dict[str, object]:
    return {key: value for key, value in values.items() if key not in keys}


def _is_setting(value: Any) -> bool:
    """Whether the value is a number, a string, None, or a sequence of those."""
    if type(value) in (list, tuple):
        return all(map(_is_setting, value))
    return value is None or type(value) in (bool, int, float, str)


def _without_tensors(value: Any) -> Any:
    """A copy, with numbers in place of tensors that hold one."""
    if type(value) in (list, tuple):
        return type(value)(map(_without_tensors, value))
    if isinstance(value, dict):
        value = copy_containers(value)
        for key in value:
            value[key] = _without_tensors(value[key])
    elif hasattr(value, "item") and math.prod(getattr(value, "shape", (0,))) == 1:
        return value.item()
    return value


def _with_tensors(value: Any, own: Any) -> Any:
    """Undoes `_without_tensors` where `own` has a tensor."""
    if is_tensor(own) and isinstance(value, (int, float)):
        return own.new_full(own.shape, value)
    if isinstance(value, dict) and isinstance(own, dict):
        for key in value.keys() & own.keys():
            value[key] = _with_tensors(value[key], own[key])
    elif type(value) in (list, tuple) and type(own) is type(value) and len(own) == len(value):
        return type(value)(map(_with_tensors, value, own))
    return value
