"""Weights that are this process's shard of a module under FSDP2 (`fully_shard`)."""
from __future__ import annotations

import torch.distributed as dist

from .._ranks.process_group import ProcessGroupRanks
from .._values.values import local_part
from .layout import memory_order
from .module import ModuleWeights
from .rows import send_packed


def is_sharded(module) -> bool:
    if any(type(part).__name__ == "FullyShardedDataParallel" for part in module.modules()):
        raise TypeError("a Mesh does not take FullyShardedDataParallel: use FSDP2 (fully_shard)")
    return bool(sharded_parts(module)) or any(map(_is_distributed, module.parameters()))


class ShardWeights(ModuleWeights):
    """Tensors that all ranks hold whole belong to shard 0, and `store` broadcasts them."""

    def __init__(self, module, frozen, master_weights, local, group, share_moments):
        self._parts = sharded_parts(module)
        self._reshard()
        devices = {value.device_mesh for value in module.parameters() if _is_distributed(value)}
        if len(devices) != 1 or next(iter(devices)).ndim != 1:
            raise ValueError(
                "a Mesh needs all shards on one DeviceMesh of one dimension. In place of HSDP, shard "
                "inside each machine, and let each machine be a replica"
            )
        device_mesh = devices.pop()
        self.device_mesh = device_mesh
        sharded_over = device_mesh.get_group()
        ranks = dist.get_process_group_ranks
        if group is not None and ranks(group) != ranks(sharded_over):
            raise ValueError("group is not the one over which the model is sharded: leave it out")
        self.shard, self.shards = dist.get_rank(sharded_over), dist.get_world_size(sharded_over)
        super().__init__(module, frozen, master_weights, local, share_moments)
        self.ranks = ProcessGroupRanks(sharded_over)

    def _reshard(self):
        """After a forward pass without a backward pass, FSDP keeps gathered copies in the module.
        The next pass would use them, and not the mixed shards."""
        for part in self._parts:
            part.reshard()

    def _select(self, tensors):
        self._whole = [value for value in tensors.values() if not _is_cut(value)]
        own = {}
        for name, value in tensors.items():
            if not _is_cut(value):
                if self.shard == 0:
                    own[name] = value
            elif local_part(value).numel():  # a short tensor has no rows for the last ranks
                own[f"{name} (1 of {self.shards} shards)"] = value
        return own

    def _passed_on(self):
        return self._whole

    def _describe(self):
        tensors = super()._describe()
        for k, value in enumerate(self._owners):
            if _is_cut(value):
                rows = value.shape[int(memory_order(local_part(value))[1][:1] or 0)]
                tensors[k] = tensors[k]._replace(whole_shape=(rows, value.numel() // rows))
        return tensors

    def _fill(self, addresses):
        self._reshard()
        # FSDP replaces the local tensors in the first forward pass and in load_state_dict.
        self._values = [local_part(value) for value in self._owners]
        return super()._fill(addresses)

    def unmixed(self, with_mixed=False):
        self._reshard()
        return super().unmixed(with_mixed)

    def store(self):
        super().store()
        self.pass_on()
        self.wait()  # FSDP's next gather may wait only for an event from before these writes

    def pass_on(self):
        whole = [*map(local_part, self._whole), *self._masters(self._whole)]
        send_packed([value.data for value in whole if value is not None], self.ranks.broadcast, self.ranks.rank > 0)


def sharded_parts(module):
    is_fsdp = lambda part: any(kind.__name__ == "FSDPModule" for kind in type(part).__mro__)
    return [part for part in module.modules() if is_fsdp(part)]


def _is_distributed(tensor) -> bool:
    return hasattr(tensor, "placements")


def _is_cut(tensor) -> bool:
    return _is_distributed(tensor) and not all(each.is_replicate() for each in tensor.placements)
