"""Axis: the collectives of a process group that is one dimension of a DeviceMesh.

Under `weightmesh run --ddp`, collectives between machines go through the daemons, which offer only
collectives of all ranks of the job. A group of some ranks on several machines, such as HSDP's
replicate dimension, cannot use those directly. But all groups of one dimension make their calls
together. So a single collective serves them all, and each group picks its members' values.
"""

from __future__ import annotations

import hashlib
from typing import Callable
from collections.abc import Sequence

from ..._native.bulk import Buffer, Reduction
from .agent_client import AgentClient
from .collectives import Collectives, select_all
from .exchange import Selector


class Axis:
    """Offers the methods of `world`, the Collectives of the job, for the global ranks `members`.

    Ranks are counted within `members`. `name` describes the call, such as "all_reduce with SUM of 3
    values". select(first bytes) returns the slice of a rank's data that the caller needs.
    """

    def __init__(self, world: Collectives, agent: AgentClient, members: Sequence[int]) -> None:
        self._world, self._agent, self._members = world, agent, members

    def all_gather(
        self,
        name: str,
        data: Buffer,
        select: Selector = select_all,
        into: Sequence[memoryview] = (),
    ) -> list[Buffer]:
        """It leaves `into` alone, because that has no place for the other groups' data."""
        return self._of_members(self._world.all_gather(_without_sizes(name), data, select))

    def reduce(self, name: str, data: Buffer, reduction: Reduction, part: slice) -> Buffer:
        return self._world.reduce(_without_sizes(name), data, reduction, part, self._members)

    def broadcast(
        self, name: str, read: Callable[[], Buffer], source: int, select: Selector = select_all
    ) -> Buffer:
        """Returns what read() gives on the member `source`. Data is sent only if it differs.

        Under HSDP, `distribute_tensor` broadcasts the model once for each rank of a machine.
        Usually all ranks have those values already, and then only checksums cross the link.
        """
        name, data, sender = _without_sizes(name), read(), self._members[source]
        digests = self._world.gather_present(name, hashlib.sha256(data).digest())
        is_needed = any(digests[k] != digests.get(sender) for k in self._members if k in digests)
        sends = is_needed and sender == self._agent.rank
        # Other groups may need this second all-gather, so all ranks take part in it.
        values = self._world.gather_present(name, data if sends else b"")
        if sender not in values:
            self._world.fail_without_source(f"{name} from rank {sender}")
        return (values[sender] if is_needed else data)[select(b"")]

    def _of_members(self, values: list[Buffer]) -> list[Buffer]:
        """Picks the members' values from those of the world.

        The lowest present member stands in for an absent one.
        """
        absent = set(self._agent.absent_ranks()) - {self._agent.rank}
        stand_in = min(set(self._members) - absent)
        return [values[stand_in if rank in absent else rank] for rank in self._members]


def _without_sizes(name: str) -> str:
    """Removes the tensor's size from a call's name.

    Names must be equal on all ranks, but the groups may hold shards of different sizes.
    """
    return f"{name.partition(' of ')[0]} along a DeviceMesh"
