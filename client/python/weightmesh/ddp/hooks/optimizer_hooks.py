"""Replaces methods of optimizers and of GradScaler, to report where each update begins and ends.

Under `weightmesh run --ddp` background syncs with other machines change the weights, which is safe
only between two complete updates. The Rank, the object with this process's state, schedules them
from these reports. The GradScaler hooks also make all machines skip an update together, as they
would under DDP. In each hook, `inner` is the function that it replaces.

A `run` exists while the machines sync, and `rank.is_in_script()` is false within a backward pass,
on other threads, and during weightmesh's own work. `untraced` hides a function from torch.compile.
"""

from __future__ import annotations

import math

import torch
from torch.compiler import is_compiling
from torch.optim import Optimizer
from torch.optim.optimizer import (
    register_optimizer_step_post_hook,
    register_optimizer_step_pre_hook,
)

from ..base import internals
from ..base.errors import refuse
from ..base.patching import Function, around, untraced
from ..base.reports import OVERFLOW_CHECK
from ..run import step_events
from ..run.rank import Rank
from ..script import guards
from ..script.models import parameters_of


def install(rank: Rank) -> None:
    _hook_optimizers(rank)
    _hook_grad_scaler(rank)


def _hook_optimizers(rank: Rank) -> None:
    before_update = untraced(lambda optimizer: step_events.before_update(rank, optimizer))
    after_update = untraced(lambda optimizer: step_events.after_update(rank, optimizer))

    # The inner optimizer of ZeRO is ignored, because the outer one reports the same update.
    def before_step(optimizer: Optimizer, *unused: object) -> None:
        if not is_compiling() and optimizer not in rank.models.optimizer_shards:
            before_update(optimizer)

    def after_step(optimizer: Optimizer, *unused: object) -> None:
        if not is_compiling() and optimizer not in rank.models.optimizer_shards:
            after_update(optimizer)

    register_optimizer_step_pre_hook(before_step)
    register_optimizer_step_post_hook(after_step)

    @around(Optimizer, "__init__")
    def make(inner: Function, optimizer: Optimizer, /, *rest: object, **named: object) -> None:
        # `consolidate_state_dict` is the sign of an optimizer whose state is sharded over the
        # ranks. Only for PyTorch's own can we keep the shards within one machine.
        consolidate = getattr(type(optimizer), "consolidate_state_dict", None)
        if consolidate is not None and not consolidate.__module__.startswith("torch."):
            refuse(
                f"it shards its optimizer across machines with {type(optimizer).__name__}",
                "Use PyTorch's ZeroRedundancyOptimizer, or FSDP2",
            )
        inner(optimizer, *rest, **named)
        rank.models.add_optimizer(optimizer)


def _hook_grad_scaler(rank: Rank) -> None:
    scaler_class = torch.amp.GradScaler

    @untraced
    def share_overflow(optimizer: Optimizer, flags: dict[torch.device, torch.Tensor]) -> None:
        """If any machine's gradients have overflowed, makes this rank skip its update, too.

        `flags` are GradScaler's "found inf" tensors. Under DDP an overflow reaches all ranks, and
        scripts rely on that to count their updates. transformers and Lightning do not, so they are
        spared this collective.
        """
        if rank.run is None or rank.agent.nnodes == 1 or rank.loop.is_framework:
            return
        if not rank.is_in_script() or not rank.models.is_trained_by(optimizer):
            return
        # Under Join other machines may have run out of inputs, and a CUDA graph cannot wait.
        if rank.passes.is_in_join or guards.is_capturing():  # other machines may not get here
            return
        has_overflow = any(each.item() for each in flags.values())
        with rank.collective(rank.agent.world_size) as collectives:
            by_node = collectives.gather_from_nodes(OVERFLOW_CHECK, has_overflow)
            if has_overflow == any(by_node.values()):
                return
            # Only another machine has overflowed. Scripts may test the flags or the gradients.
            for flag in flags.values():
                flag.fill_(1)
            for parameter in parameters_of(optimizer):
                if parameter.grad is not None:
                    parameter.grad.mul_(math.nan)

    @untraced
    def end_skipped_update(optimizer: Optimizer) -> None:
        """A skipped update runs no hook of the optimizer, but it ends the step all the same."""
        # `awaits_update` is set by the backward pass, and an optimizer step would have cleared it.
        if rank.passes.awaits_update and rank.models.is_trained_by(optimizer):
            step_events.before_update(rank, optimizer)
            step_events.after_update(rank, optimizer)

    @internals.UNSCALE_GRADIENTS.around
    def unscale(
        inner: Function, scaler: object, optimizer: Optimizer, *rest: object, **named: object
    ) -> object:
        flags = inner(scaler, optimizer, *rest, **named)
        share_overflow(optimizer, flags)
        return flags

    @around(scaler_class, "step")
    def step(
        inner: Function, scaler: object, optimizer: Optimizer, *rest: object, **named: object
    ) -> object:
        loss = inner(scaler, optimizer, *rest, **named)
        end_skipped_update(optimizer)
        return loss
