"""The replaced functions of torch.distributed. A group within a machine is a real one."""

from __future__ import annotations

import datetime
import functools
import inspect
import itertools
import os
from typing import Any, Callable

import torch
import torch.distributed as dist

from . import objects
from .group import BACKEND, WorldGroup
from .patching import Function, around, untraced
from .rank import Rank
from .words import refuse

_c10d: Any = dist.distributed_c10d
_USUAL_TIMEOUT = datetime.timedelta(minutes=30)
_signature = functools.lru_cache(None)(inspect.signature)


def spans_machines(group: Any) -> bool:
    return isinstance(dist.group.WORLD if group is None else group, WorldGroup)


def by_name(function: Function, arguments: Any, named: Any) -> dict[str, Any]:
    return dict(_signature(function).bind(*arguments, **named).arguments)


def _known(function: Function, **named: Any) -> dict[str, Any]:
    """Those arguments that are given, and that this release of PyTorch has."""
    return {
        k: x for k, x in named.items() if x is not None and k in _signature(function).parameters
    }


def _show_backend(group: Any, backend: Any) -> None:
    """Scripts choose their devices by dist.get_backend()."""
    _c10d._pg_map[group] = dist.Backend(backend), *_c10d._pg_map[group][1:]


def install(rank: Rank, unfit: Callable[[object], SystemExit]) -> None:
    register = dist.Backend.register_backend
    register(
        BACKEND,
        lambda store, own, size, timeout: WorldGroup(rank, own, size),
        **_known(register, devices=["cpu", "cuda"]),
    )
    _c10d._store_based_barrier = lambda *unused, **unused_too: None  # the store is one machine's
    _hook_world(rank, unfit)
    _hook_new_groups(rank)
    _hook_barriers(rank)
    for function in objects.FUNCTIONS:
        around(dist, function.__name__)(functools.partial(_collect_objects, rank, function))


def _hook_world(rank: Rank, unfit: Callable[[object], SystemExit]) -> None:
    new_group, starts = dist.new_group, itertools.count()

    @around(dist, "init_process_group")
    def init_process_group(inner: Function, *arguments: Any, **named: Any) -> None:
        given = by_name(inner, arguments, named)
        if dist.is_initialized():
            inner(*arguments, **named)  # it raises
        rank.connect()
        link = rank.link
        for name, value in ("rank", link.rank), ("world_size", link.size):
            if given.get(name, -1) not in (-1, value):
                refuse(
                    f"it gives init_process_group the {name} {given[name]} in place of {value}",
                    "Take RANK and WORLD_SIZE from the environment, as for torchrun",
                )
        link.patience_ms = int(1e3 * (given.get("timeout") or _USUAL_TIMEOUT).total_seconds())
        store = vars(dist)["FileStore"](os.path.join(link.folder, f"store-{next(starts)}"), -1)
        try:
            inner(BACKEND, store=store, rank=link.rank, world_size=link.size)
            _show_backend(dist.group.WORLD, given.get("backend") or "undefined")
            if not spans_machines(None):
                raise TypeError("it does not take a process group that is written in Python")
            dist.barrier()
        except (AttributeError, TypeError, NotImplementedError) as error:
            raise unfit(error) from None
        options = {name: given.get(name) for name in ("timeout", "pg_options", "device_id")}
        if isinstance(options["device_id"], int):
            options["device_id"] = torch.device("cuda", options["device_id"])
        first = link.seat * link.ranks
        rank.machine = new_group(
            [*range(first, first + link.ranks)], **_known(new_group, **options)
        )

    @around(dist, "destroy_process_group")
    def destroy_process_group(inner: Function, group: Any = None) -> None:
        if group in (None, dist.group.WORLD):
            rank.leave()
            rank.machine = None
        inner(group)


def _hook_new_groups(rank: Rank) -> None:
    @around(dist, "new_group")
    def new_group(inner: Function, *arguments: Any, **named: Any) -> Any:
        given = by_name(inner, arguments, named)
        backend = given.get("backend") or dist.get_backend()
        ranks = range(rank.link.size) if given.get("ranks") is None else given["ranks"]
        if len({int(each) // rank.link.ranks for each in ranks}) < 2:
            return inner(*arguments, **named)
        local = given.get("use_local_synchronization")
        group = inner(
            list(ranks), backend=BACKEND, **_known(inner, use_local_synchronization=local)
        )
        if isinstance(group, WorldGroup):
            _show_backend(group, backend)
        return group


def _hook_barriers(rank: Rank) -> None:
    await_machine = untraced(rank.await_machine)

    @around(dist, "monitored_barrier")
    def monitored_barrier(inner: Function, group: Any = None, *rest: Any, **named: Any) -> Any:
        return dist.barrier(group) if spans_machines(group) else inner(group, *rest, **named)

    @around(dist, "barrier")
    def barrier(inner: Function, group: Any = None, *rest: Any, **named: Any) -> Any:
        is_local = isinstance(group, dist.ProcessGroup) and not spans_machines(group)
        if is_local and group.size() == rank.link.ranks:
            await_machine()
        return inner(group, *rest, **named)


def _collect_objects(
    rank: Rank, function: Function, inner: Function, /, *arguments: Any, **named: Any
) -> None:
    given = by_name(inner, arguments, named)
    if not spans_machines(given.get("group")):
        inner(*arguments, **named)
        return
    with rank.collective(dist.get_world_size(given.get("group"))) as collectives:
        function(collectives, rank.link.rank, given)
