"""Keeps the shards of FSDP2 within each machine, so that no step waits for the slow link.

Under `weightmesh run --ddp` each machine must hold a whole model. Gradients are averaged only
within the machine, and the machines sync their weights in the background. The hooks of
`fully_shard` therefore replace the script's DeviceMesh with the help of this module:

- A mesh of one dimension shrinks to the machine's ranks.
- An HSDP mesh keeps its shape, because it may be tied to other dimensions. Only the all-reduce of
  its gradients is replaced, by one that stays within the machine.
- A layout that needs shards on several machines is refused, which ends the script.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

For each `fully_shard` the hooks call `shrink` or `as_hsdp`. While FSDP2 sets itself up they call
`check_shards` and `local_replicas`, and at the model's first training pass `check_model`.
"""

from __future__ import annotations

import collections
from typing import Any, NoReturn

import torch
import torch.distributed as dist
from torch.distributed import ProcessGroup
from torch.distributed.device_mesh import DeviceMesh

from ..base import internals
from ..base.errors import refuse
from ..run.rank import Rank
from .group import Tensors, completed
from .group_hooks import is_cut_across_machines, spans_machines

_ACROSS, _WITHIN = "across_machines", "within_machine"  # the dimensions of a split mesh
_Base: Any = ProcessGroup  # untyped, because its signatures differ between releases of PyTorch


class _LocalReplicas(_Base):  # type: ignore[misc]
    """Replaces the process group in which HSDP all-reduces its gradients.

    It has the size of `replicas`, but reduces only among the ranks of `local`, if there are any. A
    sum is multiplied by the number of machines, so that its scale stays right.
    """

    def __init__(self, replicas: ProcessGroup, local: ProcessGroup | None) -> None:
        super().__init__(replicas.rank(), replicas.size())
        self._local = local
        self._machines = replicas.size() // (local.size() if local else 1)

    def allreduce(self, tensors: Tensors, opts: Any) -> object:
        if self._local is not None:
            dist.all_reduce(tensors[0], opts.reduceOp, self._local)
        if opts.reduceOp != dist.ReduceOp.AVG:
            tensors[0].mul_(self._machines)
        return completed([])


class DeviceMeshes:
    """Derives this machine's meshes and groups from the script's, and caches them.

    `rank` has the state of this process, including `machine_group`, the group of the local ranks.
    """

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        # The keys include the group, because equal meshes may belong to different calls of
        # init_process_group.
        self._shrunk: dict[tuple[DeviceMesh, ProcessGroup], DeviceMesh] = {}
        self._hybrid: dict[tuple[DeviceMesh, ProcessGroup], DeviceMesh] = {}
        self._replicas: dict[ProcessGroup, ProcessGroup] = {}

    def shrink(self, mesh: DeviceMesh) -> DeviceMesh:
        """Returns the part of a one-dimensional mesh that lies on this machine.

        A mesh with more dimensions, or within one machine, is returned unchanged.
        """
        if mesh.ndim > 1 or not spans_machines(group := mesh.get_group()):
            return mesh
        if (mesh, group) not in self._shrunk:
            self._shrunk[mesh, group] = self._shrink(mesh, len(self._local_members(group)))
        return self._shrunk[mesh, group]

    def as_hsdp(self, mesh: DeviceMesh, dims: Any) -> tuple[DeviceMesh, Any]:
        """Splits the sharded dimension into one across machines and one within them.

        `dims` is the argument `dp_mesh_dims` of `fully_shard`. A mesh that comes with it must keep
        all its ranks, so it cannot shrink. Returns the new mesh and the new `dims`.
        """
        # A mesh with a replicate dimension is HSDP already.
        if dims.replicate_names or not spans_machines(group := mesh.get_group(dims.shard_names[0])):
            return mesh, dims
        if (mesh, group) not in self._hybrid:
            size = len(self._local_members(group))
            self._hybrid[mesh, group] = self._split(mesh, dims.shard_names[0], size)
        shards = _WITHIN, *dims.shard_names[1:]
        return self._hybrid[mesh, group], type(dims)(shard=shards, replicate=_ACROSS)

    def local_replicas(self, replicas: ProcessGroup) -> ProcessGroup:
        """Returns the group in which HSDP reduces its gradients, in place of `replicas`."""
        if spans_machines(replicas) and replicas not in self._replicas:
            # With one member on this machine there is nothing to reduce, so `local` is None. With
            # only some of the machine's ranks, as under tensor parallelism, they need a new group.
            members = self._local_members(replicas)
            local: Any = self._rank.machine_group if len(members) > 1 else None
            if 1 < len(members) < self._rank.agent.local_world_size:
                local = dist.new_group(members, use_local_synchronization=True)
            self._replicas[replicas] = _LocalReplicas(replicas, local)
        return self._replicas.get(replicas, replicas)

    def check_shards(self, group: ProcessGroup) -> None:
        """Refuses a group of shards that spans machines."""
        if spans_machines(group):
            self._refuse("it shards weights across machines, and each machine needs a whole model")

    def check_model(self, parameters: list[torch.Tensor], was_shrunk: bool) -> None:
        """Refuses a layout in which one machine does not hold the whole model.

        `was_shrunk` says that `shrink` has replaced the script's mesh. The parameters' mesh must
        then cover this machine, and otherwise the whole job.
        """
        agent = self._rank.agent
        # Some parameter is a DTensor with shards on several machines.
        if any(map(is_cut_across_machines, parameters)):
            self._refuse("its tensor parallelism spans machines")
        ranks = max(getattr(each, "device_mesh").size() for each in parameters)  # noqa: B009
        if ranks != (agent.local_world_size if was_shrunk else agent.world_size):
            refuse(
                "it gives fully_shard only some ranks, as for pipeline parallelism",
                "Let data and tensor parallelism together cover the whole world",
            )

    def _shrink(self, mesh: DeviceMesh, size: int) -> DeviceMesh:
        """Returns a mesh of this machine's `size` ranks, in its own group if that fits."""
        agent, machine = self._rank.agent, self._rank.machine_group
        if size == agent.local_world_size and machine is not None:
            names = mesh.mesh_dim_names
            return DeviceMesh.from_group(machine, mesh.device_type, mesh_dim_names=names)
        return self._split(mesh, 0, size)[_WITHIN]

    def _split(self, mesh: DeviceMesh, dimension: int | str, size: int) -> DeviceMesh:
        """Splits one dimension into _ACROSS and _WITHIN, with `size` ranks on each machine."""
        if not internals.UNFLATTEN_MESH.exists():
            self._refuse("this PyTorch cannot split its DeviceMesh by machine")
        sizes, names = (self._rank.agent.nnodes, size), (_ACROSS, _WITHIN)
        split: DeviceMesh = internals.UNFLATTEN_MESH.get()(mesh, dimension, sizes, names)
        return split

    def _local_members(self, group: ProcessGroup) -> list[int]:
        """The group's global ranks on this machine. Refuses a group that is spread unevenly."""
        agent, ranks = self._rank.agent, dist.get_process_group_ranks(group)
        if len(set(agent.layout.sizes)) > 1:
            refuse(
                "it shards the model, and the machines have different numbers of ranks",
                "Give all machines the same --nproc-per-node",
            )
        counts = collections.Counter(map(agent.layout.node_of, ranks))
        if list(counts.values()) != [len(ranks) // agent.nnodes] * agent.nnodes:
            self._refuse("its data-parallel ranks are not spread evenly over all machines")
        return [each for each in ranks if each in agent.ranks_of(agent.node_rank)]

    def _refuse(self, cause: str) -> NoReturn:
        refuse(
            cause,
            f"Use HSDP with a replicate degree of {self._rank.agent.nnodes}, the number of "
            "machines, as the first dimension of the DeviceMesh",
        )
