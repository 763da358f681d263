"""Replaces the functions of torch.distributed that create process groups and call collectives.

Under `weightmesh run --ddp`, NCCL and gloo must not connect machines, because one lost machine
would end all others. So a group that spans machines becomes a WorldGroup, whose collectives go
through the weightmesh daemons. A group within one machine is a real one, on the script's backend.

`rank` has the state of this process, and `rank.agent` its place in the job. In each hook, `inner`
is the function that it replaces, and `given` has its arguments by name. The names in `internals`
stand for private names of PyTorch.

`install` runs once, before the script creates any group. A *run* is the time during which the
machines sync one set of models. `refuse` ends the script with an explanation, and supported(f, ...)
keeps only those arguments that this release of PyTorch accepts in f.
"""

from __future__ import annotations

import datetime
import functools
import itertools
import os
from types import ModuleType
from typing import Any

import torch
import torch.distributed as dist
from torch.compiler import is_compiling
from torch.distributed import ProcessGroup

from ..._ranks.process_group import add_gloo_group
from ..base import internals
from ..base.errors import refuse
from ..base.imports import after_import
from ..base.patching import Function, around, by_name, supported
from ..collectives import objects
from ..run.rank import Rank
from .group import BACKEND, FinishedWork, WorldGroup

_WORK = internals.WORK.get()
_DEFAULT_TIMEOUT = datetime.timedelta(minutes=30)  # PyTorch's default for gloo
_SYNC_CHANNELS = 4  # NCCL takes up to 32 by itself
# The collectives that get a hook. Those for Python objects call them, too. Each release of PyTorch
# lacks some of them.
_COLLECTIVES = (
    *("all_reduce", "all_reduce_coalesced", "reduce", "broadcast", "scatter", "barrier"),
    *("all_gather", "all_gather_single", "all_gather_into_tensor", "all_gather_coalesced"),
    *("reduce_scatter", "reduce_scatter_single", "reduce_scatter_tensor", "monitored_barrier"),
    *("gather", "gather_single", "all_to_all", "all_to_all_single"),
)


def spans_machines(group: object) -> bool:
    """Whether a process group has ranks on several machines. None stands for the default group."""
    return isinstance(dist.group.WORLD if group is None else group, WorldGroup)


def is_cut_across_machines(value: Any) -> bool:
    """Whether `value` is a DTensor or ShardedTensor with shards on several machines."""
    places = enumerate(getattr(value, "placements", ()))
    groups = (value.device_mesh.get_group(k) for k, each in places if not each.is_replicate())
    return hasattr(value, "local_shards") or any(map(spans_machines, groups))


def _show_backend(group: object, backend: str) -> None:
    """Makes dist.get_backend() return the backend that the script has asked for.

    Scripts choose their devices by it.
    """
    backends = internals.BACKENDS_OF_GROUPS.get()
    _, *store_and_rest = backends[group]
    backends[group] = dist.Backend(backend), *store_and_rest
    if internals.CONFIGS_OF_GROUPS.exists():
        internals.CONFIGS_OF_GROUPS.get()[group] = str(dist.BackendConfig(dist.Backend(backend)))


def _backend_timeout_ms(given: datetime.timedelta | None, backend: str) -> int:
    """The timeout that PyTorch uses for this backend: the script's, or else the default."""
    of_nccl = None if backend == "gloo" else dist.constants.default_pg_nccl_timeout
    return int(1e3 * (given or of_nccl or _DEFAULT_TIMEOUT).total_seconds())


def install(rank: Rank) -> None:
    """Registers WorldGroup as a backend, and installs all hooks of this module."""
    register = dist.Backend.register_backend
    register(
        BACKEND,
        lambda store, own, size, timeout: WorldGroup(rank, own, size),
        **supported(register, devices=["cpu", "cuda"]),
    )
    # Each machine has its own store, so a barrier of all ranks in it would never end.
    internals.STORE_BARRIER.set(lambda *unused, **unused_too: None)
    _hook_world(rank)
    _hook_timeouts(rank)
    after_import(internals.BROADCAST_TENSORS.module, _hook_state_dict_broadcast)
    if internals.DEFAULT_DEVICE.exists():
        internals.DEFAULT_DEVICE.around(functools.partial(_find_default_device, rank))
    _hook_new_groups(rank)
    for name in filter(vars(dist).__contains__, _COLLECTIVES):
        around(dist, name)(functools.partial(_call_collective, rank))
    for function in objects.FUNCTIONS:
        around(dist, function.__name__)(functools.partial(_call_with_objects, function))

    @around(dist, "monitored_barrier")
    def monitored_barrier(
        inner: Function, group: ProcessGroup | None = None, *rest: object, **named: object
    ) -> object:
        return dist.barrier(group) if spans_machines(group) else inner(group, *rest, **named)


def _hook_world(rank: Rank) -> None:
    """Hooks the creation and the destruction of the default process group."""
    new_group: Function = dist.new_group
    starts = itertools.count()  # each call of init_process_group needs a new store

    @around(dist, "init_process_group")
    def init_process_group(inner: Function, *arguments: object, **named: object) -> None:
        given = by_name(inner, arguments, named)
        if dist.is_initialized():
            inner(*arguments, **named)  # raises PyTorch's own error for a second call
        # Connects to the agent, the process that has started this rank in torchrun's place.
        rank.connect()
        agent, backend = rank.agent, given.get("backend") or "undefined"
        if isinstance(device := given.get("device_id"), int):
            given["device_id"] = device = torch.device("cuda", device)
        if device is not None and not given.get("backend"):
            backend = dist.Backend.default_device_backend_map.get(device.type, backend)
        for name, value in ("rank", agent.rank), ("world_size", agent.world_size):
            if given.get(name, -1) not in (-1, value):
                refuse(
                    f"it gives init_process_group the {name} {given[name]} in place of {value}",
                    "Take RANK and WORLD_SIZE from the environment, as for torchrun. In place of "
                    "mp.spawn, let --nproc-per-node start the ranks",
                )
        # The first timeout applies between machines, and the second within this one.
        agent.timeout_ms = int(1e3 * (given.get("timeout") or _DEFAULT_TIMEOUT).total_seconds())
        agent.backend_timeout_ms = _backend_timeout_ms(given.get("timeout"), backend)
        store = vars(dist)["FileStore"](os.path.join(agent.folder, f"store-{next(starts)}"), -1)
        # Ranks wait in the store for each other when they make a group.
        store.set_timeout(datetime.timedelta(milliseconds=agent.backend_timeout_ms))
        rank.bound_device = device
        try:
            inner(BACKEND, store=store, rank=agent.rank, world_size=agent.world_size)
            _show_backend(dist.group.WORLD, backend)
            if not spans_machines(None):
                raise TypeError("it does not take a process group that is written in Python")
            # A barrier of all machines.
            rank.meet_machines()
        except (AttributeError, TypeError, NotImplementedError) as error:
            raise internals.unfit(error) from None
        # DDP averages gradients in `machine_group`. The background syncs get a second group of the
        # same ranks, so that their broadcasts cannot pair up with those of DDP.
        options = {name: given.get(name) for name in ("timeout", "pg_options", "device_id")}
        ranks = list(agent.ranks_of(agent.node_rank))
        rank.machine_group = new_group(ranks, **supported(new_group, **options))
        if len(ranks) > 1:
            if "nccl" in backend.lower():
                options["pg_options"] = _options_for_few_channels() or options["pg_options"]
            rank.mesh_group = group = new_group(ranks, **supported(new_group, **options))
            add_gloo_group(group, ranks)

    @around(dist, "destroy_process_group")
    def destroy_process_group(inner: Function, group: ProcessGroup | None = None) -> None:
        if group in (None, dist.group.WORLD):
            # The run ends with an average of the weights, which still needs the groups. FSDP2's
            # models cannot outlive their groups, so they are forgotten.
            rank.end_run()
            rank.models.forget_in_place()
            rank.machine_group = rank.mesh_group = None
        inner(group)


def _options_for_few_channels() -> object:
    """NCCL's buffers take GPU memory for each channel, and a sync's broadcasts need few of them."""
    options = vars(dist)["ProcessGroupNCCL"].Options()
    options.config.max_ctas = _SYNC_CHANNELS
    return options


def _hook_new_groups(rank: Rank) -> None:
    """Hooks new_group and split_group, so that a group across machines becomes a WorldGroup."""

    @around(dist, "new_group")
    def new_group(inner: Function, *arguments: object, **named: object) -> object:
        given = by_name(inner, arguments, named)
        backend, agent = given.get("backend") or dist.get_backend(), rank.agent
        ranks = range(agent.world_size) if given.get("ranks") is None else given["ranks"]
        machines = {agent.layout.node_of(int(each)) for each in ranks}
        if len(machines) < 2:
            # A rank that waits for an average must give up before the shortest such timeout.
            timeout_ms = _backend_timeout_ms(given.get("timeout"), backend)
            agent.backend_timeout_ms = min(agent.backend_timeout_ms, timeout_ms)
            rank.wait_for_local_ranks(list(map(int, ranks)))  # its members connect to each other
            # PyTorch takes the GPU from the default group, but a WorldGroup has none.
            if rank.bound_device is not None and given.get("device_id") is None:
                named.update(supported(inner, device_id=rank.bound_device))
            return inner(*arguments, **named)
        local = given.get("use_local_synchronization")
        options = supported(inner, use_local_synchronization=local)
        group = inner(list(ranks), backend=BACKEND, **options)
        # A rank outside the group gets no WorldGroup.
        if isinstance(group, WorldGroup):
            _show_backend(group, backend)
            group.is_axis = str(given.get("group_desc")).startswith("mesh_")  # of a DeviceMesh
        return group

    def split_group(inner: Function, *arguments: object, **named: object) -> object:
        """Emulates the split of a WorldGroup by one call of new_group for each part."""
        given = by_name(inner, arguments, named)
        if not spans_machines(parent := given.get("parent_pg")) or not given.get("split_ranks"):
            return inner(*arguments, **named)
        ranks = dist.get_process_group_ranks(parent or dist.group.WORLD)
        splits = [[ranks[k] for k in each] for each in given["split_ranks"]]
        if any(each != sorted(each) for each in splits):
            refuse("it reorders ranks with split_group", "Sort the ranks of each group")
        options = supported(dist.new_group, **{"backend": dist.get_backend(parent), **given})
        if len(ranks) < rank.agent.world_size:  # the parents differ between the ranks of a machine
            options["use_local_synchronization"] = True
        groups = [dist.new_group(each, **options) for each in splits]
        own = (each for each in groups if isinstance(each, ProcessGroup))
        return next(own, dist.GroupMember.NON_GROUP_MEMBER)

    if hasattr(dist, "split_group"):
        around(dist, "split_group")(split_group)


def _hook_timeouts(rank: Rank) -> None:
    def set_timeout(inner: Function, timeout: datetime.timedelta, group: object = None) -> None:
        """Applies the timeout to this machine's backend. Across machines it can only grow.

        Scripts shorten it after their first step, to a time that suits only a fast link.
        """
        timeout_ms = int(1e3 * timeout.total_seconds())
        rank.agent.backend_timeout_ms = min(rank.agent.backend_timeout_ms, timeout_ms)
        if spans_machines(group):
            rank.agent.timeout_ms = max(rank.agent.timeout_ms, timeout_ms)
            group = rank.machine_group
        inner(timeout, group)

    if hasattr(dist, "set_timeout"):
        around(dist, "set_timeout")(set_timeout)
    elif internals.SET_TIMEOUT.exists():
        internals.SET_TIMEOUT.around(set_timeout)


def _hook_state_dict_broadcast(module: ModuleType) -> None:
    """Lets PyTorch broadcast a state_dict in a WorldGroup, for which it needs a list of devices.

    The list exists only during that call, because elsewhere PyTorch would take it for a real
    backend.
    """

    def broadcast(inner: Function, *arguments: object, **named: object) -> None:
        WorldGroup._device_types = [torch.device("cpu"), torch.device("cuda")]
        try:
            inner(*arguments, **named)
        finally:
            del WorldGroup._device_types

    if internals.BROADCAST_TENSORS.exists():
        internals.BROADCAST_TENSORS.around(broadcast)


def _find_default_device(rank: Rank, inner: Function, group: object = None) -> object:
    """A WorldGroup has no devices. PyTorch puts tensors from the meta device on the result."""
    return inner(rank.machine_group if spans_machines(group) else group)


def _call_collective(rank: Rank, inner: Function, /, *arguments: object, **named: object) -> object:
    """Calls a collective of torch.distributed. A machine's ranks first wait for each other.

    One rank may need all others to average the machines' weights. They can be interrupted for that
    in `wait_for_local_ranks`, but not once they block in NCCL or gloo.
    """
    if is_compiling():
        return inner(*arguments, **named)
    group = next((x for x in (*arguments, *named.values()) if isinstance(x, ProcessGroup)), None)
    if spans_machines(group):
        work = inner(*arguments, **named)
        # Unlike PyTorch's Work, a FinishedWork accepts a timeout in `wait`.
        return FinishedWork(work) if type(work) is _WORK else work
    # The call comes from the script, and not from a backward pass or from weightmesh itself.
    if rank.is_in_script():
        rank.wait_for_local_ranks(list(internals.RANKS_OF_GROUPS.get().get(group, ())))
    return inner(*arguments, **named)


def _call_with_objects(
    function: Function, inner: Function, /, *arguments: object, **named: object
) -> None:
    """Calls a collective of Python objects: our `function` across machines, and else PyTorch's."""
    given = by_name(inner, arguments, named)
    if not spans_machines(given.get("group")):
        inner(*arguments, **named)
        return
    group: Any = given.get("group") or dist.group.WORLD
    with group.collective() as collectives:
        for name in "src", "dst":
            # The script gives global ranks, but a dimension of a DeviceMesh counts within its
            # group.
            if group.is_axis and given.get(name) is not None:
                given[name] = dist.get_group_rank(group, given[name])
        function(collectives, group.rank(), given)
