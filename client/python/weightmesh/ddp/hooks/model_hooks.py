"""Replaces methods of DistributedDataParallel (DDP) and autograd under `weightmesh run --ddp`.

DDP gets the process group of its own machine, so that no gradient crosses the slow link. The
machines sync their weights in the background instead. For that, the forward and backward passes are
reported to the Rank, the object with this process's state, which finds the training steps in them.

In each hook, `inner` is the function that it replaces, and `given` has its arguments by name. The
names in `internals` stand for private functions of PyTorch. `untraced` hides a function from
torch.compile, and `refuse` ends the script with an explanation.

In each step the hooks run in this order: before and after DDP's forward pass, and then before and
after the backward pass. A *Mesh* is the object that syncs weights between machines. An *average* is
a blocking sync that any rank may request, and for which `wait_for_local_ranks` can be interrupted.
An InPlaceWrapper stands in for DDP's wrapper where there is none, under FSDP2 and `replicate`.
"""

from __future__ import annotations

import functools
from typing import Any

import torch
from torch.distributed.algorithms.join import Join
from torch.nn.parallel import DistributedDataParallel

from ..._mesh.mesh import Mesh
from ...integrations._saving import replaced
from ..averaging.replica import Replica
from ..base import internals
from ..base.errors import refuse
from ..base.imports import after_import
from ..base.patching import Function, around, by_name, supported, untraced
from ..run import step_events
from ..run.rank import Rank
from ..script.in_place import InPlaceWrapper
from . import access_hooks
from .group_hooks import spans_machines

# PyTorch's `replicate` makes a hidden DDP object. Under this name its constructor gets the script's
# module, and the object then keeps the InPlaceWrapper that represents that module.
_IN_PLACE = "_weightmesh_in_place"


def install(rank: Rank) -> None:
    _hook_wrapping(rank)
    _hook_passes(rank)
    _hook_sync_batch_norm(rank)
    after_import(internals.REPLICATE.module, lambda _: _hook_replicate(rank))

    @around(Mesh, "__init__")
    def make_mesh(inner: Function, mesh: Mesh, /, *arguments: object, **named: object) -> None:
        """Refuses any Mesh but our own Replica, because two would sync the same weights."""
        if not isinstance(mesh, Replica):
            refuse("it makes a Mesh of its own, or has a MeshCallback", "Omit --ddp")
        inner(mesh, *arguments, **named)

    @around(Join, "__enter__")
    def enter_join(inner: Function, join: Join) -> None:
        """Ranks that run out of inputs early are supported only with one rank on each machine."""
        if join._enable and rank.agent.local_world_size > 1:
            refuse(
                "it uses Join for uneven inputs", "Give each machine's ranks equally many batches"
            )
        if join._enable:
            # Tells the collectives that the ranks may now be at different steps.
            rank.passes.is_in_join = rank.passes.may_be_uneven = True
        inner(join)

    @around(Join, "__exit__")
    def exit_join(inner: Function, /, *arguments: object) -> object:
        rank.passes.is_in_join = False
        return inner(*arguments)


def _hook_wrapping(rank: Rank) -> None:
    """Gives DDP the machine's group, after copying rank 0's initial weights to all machines."""
    default_group = internals.DEFAULT_GROUP_OF_DDP.get()
    # DDP's default becomes the machine's group. The original still runs, for its error if the
    # script has not called init_process_group.
    internals.DEFAULT_GROUP_OF_DDP.set(lambda: default_group() and rank.machine_group)

    def copies_buffers(given: dict[str, Any]) -> bool:
        """Whether DDP copies the buffers at its start, given these arguments.

        Older releases always do, whatever `broadcast_buffers` says.
        """
        asked = given.get("broadcast_buffers")
        # This is empty, and `all` is True, if the release lacks the argument or none is given.
        known = supported(internals.SYNC_MODULE_STATES.get(), broadcast_buffers=asked)
        return all(known.values()) or given.get("forward_sync_buffers") is not None

    @around(DistributedDataParallel, "__init__")
    def wrap(
        inner: Function, wrapper: DistributedDataParallel, /, *arguments: object, **named: object
    ) -> None:
        default_group()  # raises without init_process_group
        module = named.pop(_IN_PLACE, None)
        given = by_name(inner, (wrapper, *arguments), named)
        group, mesh = given.pop("process_group", None), given.pop("device_mesh", None)
        # The argument `device_mesh` of DDP replaces its process group.
        if (mesh or group or default_group()).size() != rank.agent.world_size:
            refuse("it gives DistributedDataParallel only some ranks", "Give it the whole world")
        is_lazy = any(map(torch.nn.parameter.is_lazy, given["module"].parameters()))
        if not is_lazy:  # otherwise DDP raises its own error below
            rank.copy_module(given["module"], copies_buffers(given))
        inner(**given)
        # `replicate` has made this DDP object, so the script's own module represents the model.
        if isinstance(module, torch.nn.Module):
            vars(wrapper)[_IN_PLACE] = in_place = InPlaceWrapper(module, list(wrapper.parameters()))
            return rank.on_new_model(in_place)
        rank.on_new_model(wrapper)
        # Notices evaluations that call the inner module directly, and so bypass DDP's forward.
        access_hooks.watch_calls(wrapper, rank)

    @around(DistributedDataParallel, "register_comm_hook")
    def register_comm_hook(
        inner: Function, wrapper: DistributedDataParallel, state: object, hook: Function
    ) -> None:
        """Makes a communication hook use the machine's group in place of one across machines."""
        is_built_in = getattr(hook, "__module__", "").startswith("torch.")
        # PyTorch's own hooks take a group as their state, and None for the default group.
        if spans_machines(state) and (state is not None or is_built_in):
            # The group is bound here, because as the state it could not be pickled with the model.
            given = hook
            hook = functools.wraps(given)(lambda _, bucket: given(rank.machine_group, bucket))
        elif hasattr(state, "process_group") and spans_machines(state.process_group):
            state.process_group = rank.machine_group
        inner(wrapper, state, hook)

    # Lightning broadcasts the whole model with this function before it tests.
    @internals.SYNC_MODULE_STATES.around
    def sync_states(inner: Function, *arguments: object, **named: object) -> None:
        given = by_name(inner, arguments, named)
        if spans_machines(given["process_group"]) and given["src"] == 0:
            rank.copy_module(given["module"], copies_buffers(given))
            given["process_group"] = rank.machine_group
        inner(**given)


def _hook_replicate(rank: Rank) -> None:
    """Hooks PyTorch's `replicate`, the version of DDP without a visible wrapper.

    It makes a hidden DDP object at the first pass, and never calls that object's `forward`.
    """

    @functools.lru_cache(None)
    def install_once() -> None:
        internals.check(internals.FOR_REPLICATE)
        internals.REPLICATE_INIT.around(init)
        internals.DDP_PRE_FORWARD.around(pre_forward)
        internals.DDP_POST_FORWARD.around(post_forward)

    @internals.REPLICATE.around
    def replicate(inner: Function, *arguments: object, **named: object) -> object:
        install_once()
        return inner(*arguments, **named)

    def init(
        inner: Function, state: object, module: torch.nn.Module, *rest: object, **named: object
    ) -> None:
        inner(state, module, *rest, **named, **{_IN_PLACE: module})

    @untraced
    def before_forward(ddp: DistributedDataParallel) -> None:
        if (wrapper := vars(ddp).get(_IN_PLACE)) is not None:
            wrapper.require_backward_grad_sync = ddp.require_backward_grad_sync
            step_events.before_forward(rank, wrapper)

    after_forward = untraced(
        lambda ddp, out: step_events.after_forward(rank, vars(ddp).get(_IN_PLACE), out)
    )

    def pre_forward(inner: Function, ddp: object, /, *arguments: object, **named: object) -> object:
        before_forward(ddp)
        return inner(ddp, *arguments, **named)

    def post_forward(inner: Function, ddp: object, output: object) -> object:
        output = inner(ddp, output)
        after_forward(ddp, output)
        return output


def _hook_sync_batch_norm(rank: Rank) -> None:
    """Keeps SyncBatchNorm's collectives within the machine, so that no layer waits for the link."""

    @untraced
    def forward_within_machine(
        inner: Function, layer: torch.nn.SyncBatchNorm, batch: torch.Tensor
    ) -> object:
        """Swaps the group only for this call, because a layer with ours could not be copied."""
        if not spans_machines(layer.process_group):
            return inner(layer, batch)
        if rank.agent.nnodes > 1:
            rank.reports.say_once(
                "SyncBatchNorm uses the batch of each machine, so that no layer waits for the "
                "link. Its running statistics are averaged over all machines"
            )
        # While the layer runs its collectives, no average may change the weights.
        with replaced(layer, process_group=rank.machine_group), rank.passes.uninterruptible():
            return inner(layer, batch)

    @around(torch.nn.SyncBatchNorm, "forward")
    def forward(inner: Function, layer: torch.nn.Module, input: torch.Tensor) -> object:
        return (
            forward_within_machine(inner, layer, input) if layer.training else inner(layer, input)
        )


def _hook_passes(rank: Rank) -> None:
    """Reports forward and backward passes. A forward pass is *open* until its backward pass."""
    passes = rank.passes

    @untraced
    def before_forward(wrapper: DistributedDataParallel) -> bool:
        """Reports the pass, and returns whether DDP's broadcast of buffers is postponed.

        DDP broadcasts buffers in the first pass after a step. If this rank makes that pass alone,
        as for an evaluation, the other ranks would never take part.
        """
        if wrapper not in rank.models:
            return False
        is_on_all_ranks = step_events.before_forward(rank, wrapper)
        if is_on_all_ranks:
            return False
        is_due = wrapper.require_forward_param_sync
        wrapper.require_forward_param_sync = False
        return is_due

    @untraced
    def after_forward(wrapper: DistributedDataParallel, output: object, is_postponed: bool) -> None:
        wrapper.require_forward_param_sync |= is_postponed
        step_events.after_forward(rank, wrapper, output)

    @untraced
    def before_backward() -> set[int] | None:
        """Returns the ids of the models that may average gradients. None: ignore this pass."""
        # A nested backward pass is ignored, and so is one that belongs to no model of ours.
        if passes.is_in_backward or not (passes.open or rank.models.is_sharded):
            return None
        # Under FSDP2 and `replicate`, a pass belongs to the same step as the last one if it adds to
        # that one's gradients. If the script has cleared them since, this pass is a new step.
        for wrapper in rank.models.in_place():
            if not wrapper.is_accumulating():
                passes.on_cleared_gradients(id(wrapper))
        syncing = {model for model, each in passes.open.items() if each.syncs_gradients}
        # FSDP2 gathers weights in a backward pass even if it averages no gradients.
        uses_collective = syncing or (passes.open and rank.models.is_sharded)
        if uses_collective:
            rank.wait_for_local_ranks()
        passes.is_in_backward = True
        return syncing

    @untraced
    def after_backward(syncing: set[int]) -> None:
        passes.is_in_backward = False
        # Remembers a gradient, so that the next pass can tell whether the script has cleared it.
        for wrapper in rank.models.in_place():
            wrapper.mark_gradients()
        # With several models, hooks on their outputs have reported which of them this pass has
        # reached. An open model without such hooks is taken to be reached.
        for model in passes.open.keys() - passes.hooked:
            passes.on_backward(model)
        # The models whose pass is closed now have averaged their gradients.
        step_events.after_backward(rank, syncing.difference(passes.open))

    @around(DistributedDataParallel, "forward")
    def forward(
        inner: Function, wrapper: DistributedDataParallel, /, *arguments: object, **named: object
    ) -> object:
        is_postponed = before_forward(wrapper)
        output = inner(wrapper, *arguments, **named)
        after_forward(wrapper, output, is_postponed)
        return output

    @around(torch.autograd, "backward")
    def backward(inner: Function, /, *arguments: object, **named: object) -> None:
        syncing = before_backward()
        try:
            inner(*arguments, **named)
        finally:
            if syncing is not None:
                after_backward(syncing)
