"""The replaced functions of torch.distributed.

A group that spans machines becomes a WorldGroup. A group within a machine is a real one, on the
script's own backend.
"""

from __future__ import annotations

import datetime
import functools
import itertools
import os
from typing import Any, Callable

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup

from .._ranks.process_group import add_gloo_group
from . import objects
from .errors import refuse
from .group import BACKEND, WorldGroup
from .patching import Function, around, by_name, is_compiling, supported
from .rank import Rank

_c10d: Any = dist.distributed_c10d  # for its private names
_DEFAULT_TIMEOUT = datetime.timedelta(minutes=30)
# The collectives of objects call these, too. Each release of PyTorch lacks some of them.
_COLLECTIVES = (
    *("all_reduce", "all_reduce_coalesced", "reduce", "broadcast", "scatter", "barrier"),
    *("all_gather", "all_gather_single", "all_gather_into_tensor", "all_gather_coalesced"),
    *("reduce_scatter", "reduce_scatter_single", "reduce_scatter_tensor", "monitored_barrier"),
    *("gather", "gather_single", "all_to_all", "all_to_all_single"),
)


def spans_machines(group: object) -> bool:
    """None stands for the default group."""
    return isinstance(dist.group.WORLD if group is None else group, WorldGroup)


def _show_backend(group: object, backend: str) -> None:
    """Scripts choose their devices by dist.get_backend()."""
    _c10d._pg_map[group] = dist.Backend(backend), *_c10d._pg_map[group][1:]


def _backend_timeout_ms(given: datetime.timedelta | None, backend: str) -> int:
    of_nccl = None if backend == "gloo" else getattr(_c10d, "default_pg_nccl_timeout", None)
    return int(1e3 * (given or of_nccl or _DEFAULT_TIMEOUT).total_seconds())


def install(rank: Rank, unfit: Callable[[object], SystemExit]) -> None:
    register = dist.Backend.register_backend
    register(
        BACKEND,
        lambda store, own, size, timeout: WorldGroup(rank, own, size),
        **supported(register, devices=["cpu", "cuda"]),
    )
    _c10d._store_based_barrier = lambda *unused, **unused_too: None  # the store is one machine's
    _hook_world(rank, unfit)
    _hook_new_groups(rank)
    for name in filter(vars(dist).__contains__, _COLLECTIVES):
        around(dist, name)(functools.partial(_call_collective, rank))
    for function in objects.FUNCTIONS:
        around(dist, function.__name__)(functools.partial(_call_with_objects, rank, function))

    @around(dist, "monitored_barrier")
    def monitored_barrier(
        inner: Function, group: ProcessGroup | None = None, *rest: object, **named: object
    ) -> object:
        return dist.barrier(group) if spans_machines(group) else inner(group, *rest, **named)


def _hook_world(rank: Rank, unfit: Callable[[object], SystemExit]) -> None:
    new_group: Function = dist.new_group
    starts = itertools.count()

    @around(dist, "init_process_group")
    def init_process_group(inner: Function, *arguments: object, **named: object) -> None:
        given = by_name(inner, arguments, named)
        if dist.is_initialized():
            inner(*arguments, **named)  # it raises
        rank.connect()
        agent, backend = rank.agent, given.get("backend") or "undefined"
        for name, value in ("rank", agent.rank), ("world_size", agent.world_size):
            if given.get(name, -1) not in (-1, value):
                refuse(
                    f"it gives init_process_group the {name} {given[name]} in place of {value}",
                    "Take RANK and WORLD_SIZE from the environment, as for torchrun. In place of "
                    "mp.spawn, let --nproc-per-node start the ranks",
                )
        agent.timeout_ms = int(1e3 * (given.get("timeout") or _DEFAULT_TIMEOUT).total_seconds())
        agent.backend_timeout_ms = _backend_timeout_ms(given.get("timeout"), backend)
        store = vars(dist)["FileStore"](os.path.join(agent.folder, f"store-{next(starts)}"), -1)
        try:
            inner(BACKEND, store=store, rank=agent.rank, world_size=agent.world_size)
            _show_backend(dist.group.WORLD, backend)
            if not spans_machines(None):
                raise TypeError("it does not take a process group that is written in Python")
            rank.meet_machines()
        except (AttributeError, TypeError, NotImplementedError) as error:
            raise unfit(error) from None
        options = {name: given.get(name) for name in ("timeout", "pg_options", "device_id")}
        if isinstance(options["device_id"], int):
            options["device_id"] = torch.device("cuda", options["device_id"])
        ranks = list(agent.ranks_of(agent.node_rank))
        rank.machine_group = new_group(ranks, **supported(new_group, **options))
        if len(ranks) > 1:
            rank.mesh_group = group = new_group(ranks, **supported(new_group, **options))
            add_gloo_group(group, ranks)

    @around(dist, "destroy_process_group")
    def destroy_process_group(inner: Function, group: ProcessGroup | None = None) -> None:
        if group in (None, dist.group.WORLD):
            rank.end_run()
            rank.machine_group = rank.mesh_group = None
        inner(group)


def _hook_new_groups(rank: Rank) -> None:
    @around(dist, "new_group")
    def new_group(inner: Function, *arguments: object, **named: object) -> object:
        given = by_name(inner, arguments, named)
        backend, agent = given.get("backend") or dist.get_backend(), rank.agent
        ranks = range(agent.world_size) if given.get("ranks") is None else given["ranks"]
        if len({int(each) // agent.local_world_size for each in ranks}) < 2:
            timeout_ms = _backend_timeout_ms(given.get("timeout"), backend)
            agent.backend_timeout_ms = min(agent.backend_timeout_ms, timeout_ms)
            rank.wait_for_local_ranks(list(map(int, ranks)))  # its members connect to each other
            return inner(*arguments, **named)
        local = given.get("use_local_synchronization")
        options = supported(inner, use_local_synchronization=local)
        group = inner(list(ranks), backend=BACKEND, **options)
        if isinstance(group, WorldGroup):
            _show_backend(group, backend)
        return group


def _call_collective(rank: Rank, inner: Function, /, *arguments: object, **named: object) -> object:
    """A rank must not block in its backend while another one needs it for an average."""
    if not is_compiling() and rank.is_in_script():
        for each in (*arguments, *named.values()):
            if isinstance(each, ProcessGroup) and not spans_machines(each):
                rank.wait_for_local_ranks(list(_c10d._pg_group_ranks.get(each, ())))
    return inner(*arguments, **named)


def _call_with_objects(
    rank: Rank, function: Function, inner: Function, /, *arguments: object, **named: object
) -> None:
    given = by_name(inner, arguments, named)
    if not spans_machines(given.get("group")):
        inner(*arguments, **named)
        return
    with rank.collective(dist.get_world_size(given.get("group"))) as collectives:
        function(collectives, rank.agent.rank, given)
