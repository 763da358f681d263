"""Compares, copies and averages tensors across machines, without going through the Mesh.

Under `weightmesh run --ddp` the Mesh syncs only the weights that are being trained. These functions
serve the initial weights, buffers, and weights that a script has swapped in, such as an EMA.

The data moves in *transfers* of the C library. In a transfer, the machine with the highest priority
sends those of its tensors that differ to all other participants. Only local rank 0 takes part, or
each local rank with its own shards if the model `is_sharded`. A `key` is equal on all machines, and
identifies the operation.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.
"""

from __future__ import annotations

import contextlib
import ctypes
import zlib
from typing import NamedTuple
from collections.abc import Iterable, Mapping, Sequence

import torch

from ..._mesh.options import find_names, make_options
from ..._model.rows import SMALL_ELEMENTS, pack, sort_into_packs
from ..._model.samples import Sampler, middle
from ..._native import declarations as c
from ..._native.transfer import Transfer, TransferError
from ..._native.waiting import Waiting
from ..._values.packing import Packed, checksum
from ..._values.values import local_part
from ..base.daemon_client import Op
from ..base.keys import Key
from .agent_client import AgentClient

NamedTensors = Mapping[str, torch.Tensor]
# For each floating-point type, the integer type of the same size.
_AS_INTEGERS = {
    torch.float64: torch.int64,
    torch.float32: torch.int32,
    torch.bfloat16: torch.int16,
    torch.float16: torch.int16,
}
_FLOAT64_ELEMENTS_MAX = 128  # limits the sample, which is sent to all ranks
_FLOAT64_TOLERANCE = 1e-6  # some rounding errors of float32, relative to the largest element


class Fingerprint(NamedTuple):
    """Shows whether an average has made the parameters of two machines equal.

    An average is exact only up to float32, and float64 keeps each machine's further digits. So a
    sample of such parameters is compared with a tolerance.
    """

    checksum: int
    float64_sample: list[float]

    @staticmethod
    def of(parameters: Sequence[torch.Tensor]) -> Fingerprint:
        doubles = [each for each in parameters if each.dtype == torch.float64]
        # `Sampler` picks a few elements of each tensor, at the same places on all machines.
        parts = Sampler().take(doubles).arrays() if doubles else []
        sample = [value for part in parts for value in part.nan_to_num(0, 0, 0).tolist()]
        return Fingerprint(
            parameter_checksum(each for each in parameters if each.dtype != torch.float64),
            sample[:: 1 + len(sample) // _FLOAT64_ELEMENTS_MAX],
        )

    def matches(self, other: Fingerprint) -> bool:
        tolerance = _FLOAT64_TOLERANCE * max(map(abs, self.float64_sample), default=0)
        pairs = zip(self.float64_sample, other.float64_sample)
        return self.checksum == other.checksum and all(abs(a - b) <= tolerance for a, b in pairs)


@torch.no_grad()
def parameter_checksum(parameters: Iterable[torch.Tensor]) -> int:
    """A checksum that is equal on any device, and for which no model is copied to the host.

    Small tensors and the summaries of large ones go to the host together, with few waits for a GPU.
    """
    parts = (x for x in map(local_part, parameters) if x.dtype in _AS_INTEGERS)
    small = [y for x in parts for y in ([x] if x.numel() < SMALL_ELEMENTS else _summarize(x))]
    # A checksum for each type does not depend on where one pack ends and the next begins.
    checksums = dict.fromkeys(_AS_INTEGERS, 0)
    for indices in sort_into_packs(small):
        whole = pack([small[k] for k in indices]).cpu()
        memory = ctypes.string_at(whole.data_ptr(), whole.nbytes)
        checksums[whole.dtype] = zlib.crc32(memory, checksums[whole.dtype])
    return zlib.crc32(repr(list(checksums.values())).encode())


def _summarize(tensor: torch.Tensor) -> list[torch.Tensor]:
    """The sum of its bits as integers, and a few elements, because a sum misses a permutation."""
    bits = tensor.detach().view(_AS_INTEGERS[tensor.dtype])
    return [bits.sum(dtype=bits.dtype).view(tensor.dtype), middle(tensor)]


def buffer_checksum(buffers: NamedTensors) -> str | None:
    """Unlike `parameter_checksum`, this reads every byte on the host."""
    return checksum(dict(buffers))


def copy_across_nodes(
    tensors: NamedTensors, agent: AgentClient, nnodes: int, key: Key, is_sharded: bool = False
) -> None:
    """Gives `tensors` the values of the lowest machine.

    `nnodes` machines call it with one `key`. It raises TransferError if one of them dies.
    """
    if nnodes > 1 and (agent.local_rank == 0 or is_sharded):
        # The lowest node rank gets the highest priority, so it sends.
        priority = agent.nnodes - agent.node_rank
        assign(tensors, _transfer(tensors, agent, [*key], nnodes, priority))


def average_across_nodes(
    parameters: NamedTensors, agent: AgentClient, nodes: list[int], key: Key, is_sharded: bool
) -> None:
    """Gives local rank 0 of these machines the mean of their `parameters`. All their ranks call it.

    The sum goes up a binary tree to the first machine. If a machine dies, the result is incomplete,
    which the checksums show.
    """
    # Only the ranks that transfer data have sums. The others just join the all-gathers.
    sums = {
        name: each.to("cpu", torch.promote_types(each.dtype, torch.float32), copy=True)
        for name, each in parameters.items()
        if agent.local_rank == 0 or is_sharded
    }
    own = nodes.index(agent.node_rank)
    for level in range((len(nodes) - 1).bit_length()):
        stride, outcome = 1 << level, b"done"
        try:
            # At this level the machines whose index is a multiple of `stride` form pairs. Both find
            # the same `sender`, the higher of the two. The last machine may have no partner.
            sender = own | stride
            if sums and own % stride == 0 and sender < len(nodes):
                # The sender has the higher priority, so it receives nothing. The loop below then
                # doubles its `sums`, which is harmless because they are not used again.
                received = _transfer(sums, agent, [*key, sender], 2, priority=1 + own)
                # A tensor that has not arrived is equal on both machines.
                for name, each in sums.items():
                    each += received.pop(name, each)
        except TransferError:
            outcome = b"failed"
        # A transfer does not wait long for its members, so all begin the next one together.
        reply = agent.request(Op.ALL_GATHER, key.for_tree_level(level), outcome)
        done = list(agent.values_by_rank(reply).values()).count(b"done")
        if done < sum(agent.layout.sizes[each] for each in nodes):
            return
    # The first machine now has the whole sum, and sends the mean to all others.
    if own == 0:
        assign(parameters, {k: x.div_(len(nodes)).to(parameters[k].dtype) for k, x in sums.items()})
    sums.clear()
    with contextlib.suppress(TransferError):
        copy_across_nodes(parameters, agent, len(nodes), key, is_sharded)


def _transfer(
    tensors: NamedTensors, agent: AgentClient, name: list[int], nnodes: int, priority: int
) -> dict[str, torch.Tensor]:
    """Returns those tensors of the machine with the highest priority that may differ from ours.

    All `nnodes` participants give the same `name`.
    """
    # Lays the tensors out as the numbered parts of a transfer.
    packed = Packed(tensors)
    # Each start of the job, each operation and each local rank gets a transfer of its own.
    transfer_id = agent.generation + zlib.crc32(repr(name).encode(), agent.local_rank)
    with Waiting() as waiting:
        transfer = Transfer(meeting=transfer_id, replicas=nnodes, rank=priority)
        transfer.run(make_options(find_names({}), c.HOST, waiting), packed.parts())
    return packed.received()


def assign(tensors: NamedTensors, values: Mapping[str, torch.Tensor | None]) -> None:
    """Copies `values` into `tensors` through `.data`, so an open backward pass still works."""
    for name, own in tensors.items():
        value = values.get(name)
        if value is None or (value.shape, value.dtype) != (own.shape, own.dtype):
            continue  # not sent, or a cache whose size depends on the rank's inputs
        if not torch.equal(own.cpu(), value.cpu()):  # an expanded buffer cannot be written
            with torch.inference_mode(own.is_inference()):
                own.data.copy_(value)
