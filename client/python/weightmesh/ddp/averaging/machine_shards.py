"""MachineShards: presents this rank's shards of an FSDP2 model to the Mesh, which syncs them.

Under `weightmesh run --ddp` each machine holds a whole model, sharded among its own ranks in any
layout. Each local rank syncs its shards with the same local rank of the other machines.

Several local ranks may hold the same part of a tensor, as under tensor parallelism. If each synced
it, their copies would drift apart. So one of these *holders* is the part's *owner*. It syncs the
part, and then passes it on to the others.
"""

from __future__ import annotations

import functools
from typing import Any, Callable
from collections.abc import Sequence

import torch
import torch.distributed as dist

from ..._model.module import ModuleWeights
from ..._model.rows import send_packed
from ..._model.sharded_module import ShardWeights, sharded_parts
from ..._ranks.process_group import ProcessGroupRanks
from ..._values.values import local_part


def _coordinates(value: Any) -> tuple[int, ...]:
    """Identifies this rank's part of a DTensor.

    It is equal on all ranks that hold the same part.
    """
    places = enumerate(getattr(value, "placements", ()))
    return tuple(value.device_mesh.get_local_rank(k) for k, x in places if not x.is_replicate())


class MachineShards(ShardWeights):
    """The weights of one rank of `group`, which has this machine's ranks.

    `local` names the tensors that are not synced. The base class calls `_select` to learn which
    tensors to sync, and `pass_on` after each sync.
    """

    # These come from the untyped base classes.
    shard: Any
    _reshard: Callable[[], None]
    _has_changed: Callable[[], bool]

    def __init__(
        self, module: torch.nn.Module, local: Sequence[str], group: dist.ProcessGroup
    ) -> None:
        self._parts, self._group = sharded_parts(module), group
        self._machine = ProcessGroupRanks(group)
        self.shard, self.shards = self._machine.rank, self._machine.count
        self._layout: list[dict[str, tuple[int, ...]]] = []  # the coordinates, by rank and name
        self._reshard()
        # Skip the constructor of ShardWeights, which accepts only one DeviceMesh of one dimension.
        ModuleWeights.__init__(
            self, module, frozen=False, master_weights=None, local=local, share_moments=None
        )
        self.ranks = self._machine

    def is_gathered(self) -> bool:
        """Whether FSDP2 has gathered the weights.

        No rank may then use them alone, because it would reshard them and wait forever in the next
        gather.
        """
        return self._has_changed()

    def _select(self, tensors: dict[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Returns the tensors that this rank owns. The owners of shared parts rotate by tensor."""
        own = {name: _coordinates(x) for name, x in tensors.items() if local_part(x).numel()}
        self._layout = self._layout or self._machine.on_all(lambda: own)
        self._shared: list[tuple[torch.Tensor, int, list[int]]] = []  # with owner and holders
        owned: dict[str, torch.Tensor] = {}
        for number, (name, value) in enumerate(tensors.items()):
            # The two defaults differ, so a rank without elements of this tensor finds no holders.
            holders = [
                k for k, each in enumerate(self._layout) if each.get(name, 0) == own.get(name)
            ]
            if not holders:
                continue
            owner = holders[number % len(holders)]
            if owner == self.shard:
                owned[name] = value
            if len(holders) > 1:
                self._shared.append((value, owner, holders))
        return owned

    def _passed_on(self) -> list[torch.Tensor]:
        return [value for value, _, _ in self._shared]

    def pass_on(self) -> None:
        """Sends each shared part from its owner to its other holders. All local ranks call it."""
        routes: dict[tuple[int, tuple[int, ...]], list[torch.Tensor]] = {}
        for value, owner, holders in self._shared:
            routes.setdefault((owner, tuple(holders)), []).append(value)
        for (source, targets), values in routes.items():
            # The optimizer's float32 master copies, if there are any, are sent too.
            data = [local_part(x).data for x in (*values, *self._masters(values)) if x is not None]
            send = functools.partial(self._send_all, source, list(targets))
            send_packed(data, send, receives=source != self.shard)

    def _send_all(self, owner: int, holders: list[int], tensors: Sequence[torch.Tensor]) -> None:
        for each in tensors:
            self._send(each, owner, holders)

    def _send(self, data: torch.Tensor, owner: int, holders: list[int]) -> None:
        """Copies `data` from the local rank `owner` to the other `holders`."""
        group = self._machine.gloo if data.is_cpu else self._group
        dense = data.contiguous()
        if len(holders) == self.shards:
            dist.broadcast(dense, group=group, group_src=owner)
        elif owner != self.shard:
            dist.recv(dense, group=group, group_src=owner)
        else:
            for other in sorted(set(holders) - {owner}):
                dist.send(dense, group=group, group_dst=other)
        if dense is not data:
            data.copy_(dense)
