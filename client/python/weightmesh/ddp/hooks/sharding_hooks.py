"""Hooks the libraries that shard a model or an optimizer, as soon as the script imports them.

Under `weightmesh run --ddp` each machine must hold a whole model, so that no step waits for the
slow link. FSDP2 and ZeroRedundancyOptimizer are therefore made to shard within each machine. FSDP1
and DeepSpeed cannot be, so `refuse` ends the script with advice.

`rank` has the state of this process, including `machine_group`, the group of the local ranks. In
each hook, `inner` is the function that it replaces.
"""

from __future__ import annotations

import functools
from types import ModuleType
from typing import TYPE_CHECKING, Any

from ..base import internals
from ..base.errors import refuse
from ..base.imports import after_import
from ..base.patching import Function, around, by_name
from ..run.rank import Rank
from .group_hooks import spans_machines

if TYPE_CHECKING:
    from torch.distributed.optim import ZeroRedundancyOptimizer

    from .fsdp_hooks import FsdpHooks

_USE_FSDP2 = (
    "Use FSDP2: `fully_shard` in a script, `distributed_type: FSDP` with `fsdp_version: 2` under "
    'accelerate, `"version": 2` in the fsdp_config of transformers, or ModelParallelStrategy '
    "under Lightning"
)


def install(rank: Rank) -> None:
    after_import("torch.distributed.fsdp", functools.partial(_hook_fsdp, rank))
    after_import(internals.REPLICATE_WITH_FSDP.module, lambda _: _hook_replicate_with_fsdp(rank))
    after_import(internals.ZERO_BROADCAST.module, functools.partial(_hook_zero, rank))
    after_import("deepspeed.runtime.engine", _refuse_deepspeed)


@functools.lru_cache(None)
def _fsdp_hooks(rank: Rank) -> FsdpHooks:
    """Installs the hooks of FSDP2 at its first use. Scripts without it do not depend on them."""
    internals.check(internals.FOR_FSDP)
    from .fsdp_hooks import FsdpHooks

    return FsdpHooks(rank)


def _hook_fsdp(rank: Rank, fsdp: ModuleType) -> None:
    @around(fsdp.FullyShardedDataParallel, "__init__")
    def refuse_first_version(*unused: object, **unused_too: object) -> None:
        refuse("it uses FSDP1 (FullyShardedDataParallel)", _USE_FSDP2)

    def fully_shard(*arguments: Any, **named: Any) -> object:
        return _fsdp_hooks(rank).fully_shard(*arguments, **named)

    if hasattr(fsdp, "fully_shard"):
        around(fsdp, "fully_shard")(fully_shard)


def _hook_replicate_with_fsdp(rank: Rank) -> None:
    """This version of `replicate` is HSDP without shards, so it needs the same hooks."""

    @internals.REPLICATE_WITH_FSDP.around
    def replicate(inner: Function, *arguments: object, **named: object) -> object:
        _fsdp_hooks(rank)
        return inner(*arguments, **named)


def _hook_zero(rank: Rank, module: ModuleType) -> None:
    """Each machine shards a whole optimizer among its own ranks."""

    @around(module.ZeroRedundancyOptimizer, "__init__")
    def make(
        inner: Function, optimizer: ZeroRedundancyOptimizer, /, *arguments: object, **named: object
    ) -> None:
        internals.check((internals.ZERO_BROADCAST,))
        given = by_name(inner, (optimizer, *arguments), named)
        if given.get("overlap_with_ddp"):
            refuse("its ZeRO updates weights within the backward pass", "Omit overlap_with_ddp")
        if spans_machines(given.get("process_group")):
            given["process_group"] = rank.machine_group
        inner(**given.pop("defaults", {}), **given)  # `defaults` has the extra keyword arguments
        rank.models.optimizer_shards.add(optimizer.optim)  # its steps must not be counted again

    @around(module.ZeroRedundancyOptimizer, "consolidate_state_dict")
    def consolidate(inner: Function, optimizer: ZeroRedundancyOptimizer, to: int = 0) -> None:
        """`to` is a global rank, so each machine consolidates on the matching local rank."""
        inner(optimizer, to % optimizer.world_size)

    def broadcast(inner: Function, optimizer: object) -> None:
        """ZeRO's broadcast of the updated shards. The machines must not average in the middle."""
        with rank.passes.uninterruptible():
            inner(optimizer)

    if internals.ZERO_BROADCAST.exists():
        internals.ZERO_BROADCAST.around(broadcast)


def _refuse_deepspeed(engine: ModuleType) -> None:
    @around(engine.DeepSpeedEngine, "__init__")
    def make(inner: Function, /, *arguments: object, **named: object) -> None:
        model = by_name(inner, arguments, named)["model"]
        if any(each.requires_grad for each in model.parameters()):  # a frozen model is harmless
            refuse("it uses DeepSpeed, which sends gradients across machines", _USE_FSDP2)
        inner(*arguments, **named)
