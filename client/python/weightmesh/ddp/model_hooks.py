"""The replaced methods of DistributedDataParallel and autograd, which show the script's steps."""

from __future__ import annotations

import functools
import importlib
from typing import Any

import torch
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

from .._mesh import Mesh
from . import access_hooks, guards
from .errors import refuse
from .group_hooks import spans_machines
from .patching import Function, around, by_name, supported, untraced
from .rank import Rank
from .replica import Replica

_ddp: Any = torch.nn.parallel.distributed  # for its private names


def install(rank: Rank) -> None:
    _hook_wrapping(rank)
    _hook_passes(rank)

    @around(Mesh, "__init__")
    def make_mesh(inner: Function, mesh: Mesh, /, *arguments: object, **named: object) -> None:
        if not isinstance(mesh, Replica):
            refuse("it makes a Mesh of its own, or has a MeshCallback", "Omit --ddp")
        inner(mesh, *arguments, **named)

    @around(Join, "__enter__")
    def enter_join(inner: Function, join: Join) -> None:
        if join._enable and rank.agent.local_world_size > 1:
            refuse(
                "it uses Join for uneven inputs", "Give each machine's ranks equally many batches"
            )
        if join._enable:
            rank.passes.is_in_join = rank.passes.may_be_uneven = True
        inner(join)

    @around(Join, "__exit__")
    def exit_join(inner: Function, /, *arguments: object) -> object:
        rank.passes.is_in_join = False
        return inner(*arguments)


def _hook_wrapping(rank: Rank) -> None:
    default_group = _ddp._get_default_group  # it raises if there is none
    _ddp._get_default_group = lambda: default_group() and rank.machine_group
    utils = importlib.import_module("torch.distributed.utils")

    def copies_buffers(given: dict[str, Any]) -> bool:
        """Older releases always copy them at the start, and so does the newer argument."""
        asked = given.get("broadcast_buffers")
        known = supported(utils._sync_module_states, broadcast_buffers=asked)
        return all(known.values()) or given.get("forward_sync_buffers") is not None

    @around(DistributedDataParallel, "__init__")
    def wrap(
        inner: Function, wrapper: DistributedDataParallel, /, *arguments: object, **named: object
    ) -> None:
        default_group()
        given = by_name(inner, (wrapper, *arguments), named)
        group, mesh = given.pop("process_group", None), given.pop("device_mesh", None)
        if (mesh or group or default_group()).size() != rank.agent.world_size:
            refuse("it gives DistributedDataParallel only some ranks", "Give it the whole world")
        guards.check_model(given["module"], spans_machines)
        if not any(map(torch.nn.parameter.is_lazy, given["module"].parameters())):  # DDP refuses
            rank.copy_module(given["module"], copies_buffers(given))
        inner(**given)
        rank.on_new_model(wrapper)
        access_hooks.watch_calls(wrapper, rank)

    @around(DistributedDataParallel, "register_comm_hook")
    def register_comm_hook(
        inner: Function, wrapper: DistributedDataParallel, state: object, hook: Function
    ) -> None:
        is_built_in = getattr(hook, "__module__", "").startswith("torch.")
        if spans_machines(state) and (state is not None or is_built_in):
            given = hook  # a group in the state could not be pickled with the model
            hook = functools.wraps(given)(lambda _, bucket: given(rank.machine_group, bucket))
        elif hasattr(state, "process_group") and spans_machines(state.process_group):
            state.process_group = rank.machine_group
        inner(wrapper, state, hook)

    # Lightning broadcasts the whole model before it tests.
    @around(utils, "_sync_module_states")
    def sync_states(inner: Function, *arguments: object, **named: object) -> None:
        given = by_name(inner, arguments, named)
        if spans_machines(given["process_group"]) and given["src"] == 0:
            rank.copy_module(given["module"], copies_buffers(given))
            given["process_group"] = rank.machine_group
        inner(**given)


def _hook_passes(rank: Rank) -> None:
    passes = rank.passes
    # With several models, hooks on their outputs show which of them a backward pass reaches.
    hooked: set[int] = set()

    @untraced
    def before_forward(wrapper: DistributedDataParallel) -> bool:
        """DDP broadcasts buffers in the first pass after a step. If this rank makes the pass alone,
        the others would never receive them. Returns whether the broadcast is put off."""
        hooked.discard(id(wrapper))
        if wrapper not in rank.models or rank.before_forward(wrapper):
            return False
        is_due, wrapper.require_forward_param_sync = wrapper.require_forward_param_sync, False
        return is_due

    @untraced
    def after_forward(wrapper: DistributedDataParallel, output: object, is_put_off: bool) -> None:
        wrapper.require_forward_param_sync |= is_put_off
        if len(rank.models) > 1 and (model := id(wrapper)) in passes.open:
            for tensor in _ddp._find_tensors(output):
                if tensor.grad_fn is not None:
                    hooked.add(model)
                    tensor.register_hook(lambda _: on_gradient(model))

    def on_gradient(model: int) -> None:
        if passes.is_in_backward:  # and not in autograd.grad, as for a gradient penalty
            passes.on_backward(model)

    @untraced
    def before_backward() -> set[int] | None:
        """Returns the models that may average gradients, or None if the pass is of no interest."""
        if passes.is_in_backward or not passes.open:
            return None
        if syncing := {model for model, each in passes.open.items() if each.syncs_gradients}:
            rank.wait_for_local_ranks()
        passes.is_in_backward = True
        return syncing

    @untraced
    def after_backward(syncing: set[int]) -> None:
        passes.is_in_backward = False
        for model in passes.open.keys() - hooked:
            passes.on_backward(model)
        rank.after_backward(syncing.difference(passes.open))

    @around(DistributedDataParallel, "forward")
    def forward(
        inner: Function, wrapper: DistributedDataParallel, /, *arguments: object, **named: object
    ) -> object:
        is_put_off = before_forward(wrapper)
        output = inner(wrapper, *arguments, **named)
        after_forward(wrapper, output, is_put_off)
        return output

    @around(torch.autograd, "backward")
    def backward(inner: Function, /, *arguments: object, **named: object) -> None:
        syncing = before_backward()
        try:
            inner(*arguments, **named)
        finally:
            if syncing is not None:
                after_backward(syncing)
