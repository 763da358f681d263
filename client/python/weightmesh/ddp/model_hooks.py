"""The replaced methods of DistributedDataParallel, modules and optimizers."""

from __future__ import annotations

import collections
import functools
import importlib
from typing import Any

import torch
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

from .._mesh import Mesh
from . import guards
from .group_hooks import by_name, spans_machines
from .patching import Function, around, is_compiling, untraced
from .rank import Rank
from .replica import Replica
from .words import refuse

_ddp: Any = torch.nn.parallel.distributed


def install(rank: Rank) -> None:
    _hook_wrapping(rank)
    _hook_passes(rank)
    _hook_looks(rank)
    _hook_optimizers(rank)

    @around(Mesh, "__init__")
    def make_mesh(inner: Function, mesh: Mesh, /, *arguments: Any, **named: Any) -> None:
        if not isinstance(mesh, Replica):
            refuse("it makes a Mesh of its own, or has a MeshCallback", "Omit --ddp")
        inner(mesh, *arguments, **named)

    @around(Join, "__enter__")
    def join(inner: Function, context: Any) -> None:
        if context._enable and rank.link.ranks > 1:
            refuse(
                "it uses Join for uneven inputs", "Give each machine's ranks equally many batches"
            )
        inner(context)


def _hook_wrapping(rank: Rank) -> None:
    default_group = _ddp._get_default_group  # it raises if there is none
    _ddp._get_default_group = lambda: default_group() and rank.machine

    @around(DistributedDataParallel, "__init__")
    def wrap(inner: Function, wrapper: Any, /, *arguments: Any, **named: Any) -> None:
        default_group()
        given = by_name(inner, (wrapper, *arguments), named)
        group, mesh = given.pop("process_group", None), given.pop("device_mesh", None)
        if (mesh or group or default_group()).size() != rank.link.size:
            refuse("it gives DistributedDataParallel only some ranks", "Give it the whole world")
        guards.check_model(given["module"], spans_machines)
        if not any(map(torch.nn.parameter.is_lazy, given["module"].parameters())):  # DDP refuses
            rank.copy_weights(given["module"])
        inner(**given)
        rank.adopt(wrapper)
        for module in wrapper.module, getattr(wrapper.module, "_orig_mod", None):
            if module is not None and "ScriptModule" not in type(module).__name__:
                _watch_calls(module, rank)

    @around(DistributedDataParallel, "register_comm_hook")
    def register_comm_hook(inner: Function, wrapper: Any, state: Any, hook: Any) -> None:
        is_built_in = getattr(hook, "__module__", "").startswith("torch.")
        if spans_machines(state) and (state is not None or is_built_in):
            given = hook  # a group in the state could not be pickled with the model
            hook = functools.wraps(given)(lambda _, bucket: given(rank.machine, bucket))
        elif hasattr(state, "process_group") and spans_machines(state.process_group):
            state.process_group = rank.machine
        inner(wrapper, state, hook)

    # Lightning broadcasts the whole model before it tests.
    @around(importlib.import_module("torch.distributed.utils"), "_sync_module_states")
    def sync_states(inner: Function, *arguments: Any, **named: Any) -> None:
        given = by_name(inner, arguments, named)
        if spans_machines(given["process_group"]) and given["src"] == 0:
            rank.copy_weights(given["module"])
            given["process_group"] = rank.machine
        inner(**given)


def _hook_passes(rank: Rank) -> None:
    passes = rank.passes
    traced: set[int] = set()  # models whose outputs tell of their backward pass

    @untraced
    def before_forward(wrapper: Any) -> None:
        if wrapper in rank.models:
            traced.discard(id(wrapper))
            rank.before_forward(wrapper)

    @untraced
    def after_forward(wrapper: Any, output: Any) -> None:
        if len(rank.models) > 1 and (model := id(wrapper)) in passes.open:
            for tensor in _ddp._find_tensors(output):
                if tensor.grad_fn is not None:
                    traced.add(model)
                    tensor.register_hook(lambda _: note_gradient(model))

    def note_gradient(model: int) -> None:
        if passes.is_in_backward:  # and not in autograd.grad, as for a gradient penalty
            passes.note_backward(model)

    @untraced
    def begin_backward() -> bool:
        if passes.is_in_backward or not passes.open:
            return False
        if any(passes.open.values()):
            rank.await_machine()
        passes.is_in_backward = True
        return True

    @untraced
    def end_backward() -> None:
        passes.is_in_backward = False
        for model in passes.open.keys() - traced:
            passes.note_backward(model)

    @around(DistributedDataParallel, "forward")
    def forward(inner: Function, wrapper: Any, /, *arguments: Any, **named: Any) -> Any:
        before_forward(wrapper)
        output = inner(wrapper, *arguments, **named)
        after_forward(wrapper, output)
        return output

    @around(torch.autograd, "backward")
    def backward(inner: Function, /, *arguments: Any, **named: Any) -> None:
        is_outermost = begin_backward()
        try:
            inner(*arguments, **named)
        finally:
            if is_outermost:
                end_backward()


def _hook_looks(rank: Rank) -> None:
    look, is_nested = untraced(rank.look), False

    def before(inner: Function, module: Any, /, *arguments: Any, **named: Any) -> Any:
        nonlocal is_nested
        if is_compiling() or is_nested or id(module) not in rank.models.parts:
            return inner(module, *arguments, **named)
        is_nested = True
        try:
            look()
            return inner(module, *arguments, **named)
        finally:
            is_nested = False

    # To pickle or copy a module reduces it, and `cpu` or `half` apply a function.
    for name in "state_dict", "__reduce_ex__", "_apply":
        around(torch.nn.Module, name)(before)

    @around(torch, "save")
    def save(inner: Function, /, *arguments: Any, **named: Any) -> None:
        look()
        inner(*arguments, **named)

    @around(torch.nn.Module, "train")
    def train(inner: Function, module: Any, mode: bool = True) -> Any:
        return inner(module, mode) if mode else before(inner, module, mode)


def _watch_calls(module: torch.nn.Module, rank: Rank) -> None:
    """By a hook that copies and pickles of the module do not get."""
    look = untraced(rank.look)

    def before_call(*unused: Any) -> None:
        if not is_compiling() and not torch.is_grad_enabled():
            look()

    def reduce_to_others(protocol: int) -> Any:
        others = [item for item in hooks.items() if item[1] is not before_call]
        return collections.OrderedDict, (), None, None, iter(others)

    hooks: Any = module._forward_pre_hooks
    if "__reduce_ex__" not in vars(hooks):
        module.register_forward_pre_hook(before_call)
        hooks.__reduce_ex__ = reduce_to_others


def _hook_optimizers(rank: Rank) -> None:
    module = importlib.import_module("torch.optim.optimizer")

    def after_step(optimizer: Any, *unused: Any) -> None:
        if not is_compiling():
            rank.after_update(optimizer)

    @functools.lru_cache(None)
    def hook_class(kind: type) -> None:
        @around(kind, "step")
        def step(inner: Function, optimizer: Any, /, *arguments: Any, **named: Any) -> Any:
            loss = inner(optimizer, *arguments, **named)
            after_step(optimizer)
            return loss

    has_hooks = hasattr(module, "register_optimizer_step_post_hook")  # from 2.0 on
    if has_hooks:
        module.register_optimizer_step_post_hook(after_step)

    @around(torch.optim.Optimizer, "__init__")
    def make(inner: Function, optimizer: Any, /, *arguments: Any, **named: Any) -> None:
        if hasattr(type(optimizer), "consolidate_state_dict"):
            guards.refuse_sharding(f"ZeRO ({type(optimizer).__name__})")
        inner(optimizer, *arguments, **named)
        rank.models.add_optimizer(optimizer)
        if not has_hooks:
            hook_class(optimizer.__class__)
