"""What a rank does at each forward pass, backward pass and optimizer update under `--ddp`.

The script is unchanged, so hooks in PyTorch call these functions, in each step in this order:
before_forward, after_forward, after_backward, before_update and after_update. They tell training
from evaluation, and pass the former on to `rank.run`, which syncs the weights with other machines.
The first training step starts that run.

A `wrapper` is a model under DDP or FSDP2. `rank.passes` counts the steps, and its `open` has the
forward passes that await a backward pass. Its `internal` turns the hooks off for our own work.
"""

from __future__ import annotations

import torch
from torch.optim import Optimizer

from ..base import internals
from ..script import guards
from ..script.access_patterns import Access
from ..script.in_place import InPlaceWrapper, Wrapper
from ..script.passes import Forward
from .rank import Rank


def before_forward(rank: Rank, wrapper: Wrapper) -> bool:
    """Returns whether all ranks make this pass, because it is a part of the training."""
    passes, is_training = rank.passes, wrapper.module.training
    passes.hooked.discard(id(wrapper))  # `after_forward` hooks this pass's outputs anew
    if not torch.is_grad_enabled():
        rank.on_access(Access.HINT if is_training else Access.EVALUATION)
        return False
    if passes.is_internal or passes.is_in_backward or not torch.distributed.is_initialized():
        return True
    guards.check_not_capturing()
    # Eval mode shows an evaluation only if this model has always trained in training mode.
    is_on_all_ranks = not passes.is_evaluation(id(wrapper), is_training)
    if not is_on_all_ranks:
        rank.on_access(Access.EVALUATION)
    elif passes.begins_step(id(wrapper)) and _is_accumulating(rank, wrapper):
        passes.accumulating.add(id(wrapper))
    elif passes.begins_step(id(wrapper)):
        with rank.passes.internal(), rank.dealing.in_pass(False):
            # This may sync the weights. It returns False if the other local ranks do not come.
            is_on_all_ranks = (rank.run or rank.start_run()).on_step_start()
        if is_on_all_ranks:
            passes.on_step_start()
    elif wrapper.will_sync_module_buffers():
        rank.wait_for_local_ranks()
    passes.open[id(wrapper)] = Forward(wrapper.require_backward_grad_sync, is_training)
    return is_on_all_ranks


def _is_accumulating(rank: Rank, wrapper: Wrapper) -> bool:
    """Whether this pass of an FSDP2 model only adds to the gradients of the present step."""
    is_in_step = rank.run is not None and rank.passes.awaits_update
    return is_in_step and isinstance(wrapper, InPlaceWrapper) and wrapper.is_accumulating()


def after_forward(rank: Rank, wrapper: Wrapper | None, output: object) -> None:
    """With several models, hooks the outputs, to see which model a backward pass reaches."""
    passes, model = rank.passes, id(wrapper)

    def on_gradient(gradient: object) -> None:
        if passes.is_in_backward:  # and not in autograd.grad, as for a gradient penalty
            passes.on_backward(model)

    if len(rank.models) > 1 and model in passes.open:
        for tensor in internals.FIND_TENSORS.get()(output):
            if tensor.grad_fn is not None:
                passes.hooked.add(model)
                tensor.register_hook(on_gradient)


def after_backward(rank: Rank, synced: set[int]) -> None:
    """`synced` has the ids of the wrappers that have averaged gradients."""
    run = rank.run
    if run is not None and not run.have_common_buffers(synced) and rank.is_in_script():
        with rank.passes.internal():
            run.after_backward(synced)


def before_update(rank: Rank, optimizer: Optimizer) -> None:
    if rank.run is None or not rank.is_in_script():
        return
    if rank.agent.nnodes > 1 and not guards.is_capturing():
        rank.guards.check_optimizer(optimizer)
    if not rank.models.is_trained_by(optimizer):
        return
    if guards.is_capturing():
        rank.run.watch.expect_unseen_updates()
    else:
        # ZeRO's step broadcasts within the machine.
        if rank.models.optimizer_shards:
            rank.wait_for_local_ranks()
        with rank.passes.internal():
            rank.run.before_update()


def after_update(rank: Rank, optimizer: Optimizer) -> None:
    """Also for an update that a GradScaler has skipped."""
    rank.guards.check_update(optimizer)
    if rank.run is None or not rank.is_in_script() or guards.is_capturing():
        return
    if rank.models.is_trained_by(optimizer):
        if rank.agent.nnodes > 1:
            rank.guards.check_state(optimizer)
        with rank.passes.internal():
            rank.run.after_update()
