"""Compares parameters and buffers across machines, and copies those of the lowest machine."""

from __future__ import annotations

import zlib
from typing import Iterable, Mapping

import torch

from .._model.samples import Samples
from .._native import library as _library
from .._native.transfer import Transfer
from .._native.waiting import Waiting
from .._options import find_names, make_options
from .._state.packing import Packed, checksum
from .agent_client import AgentClient
from .keys import Key

NamedTensors = Mapping[str, torch.Tensor]
# An average leaves float64 its own digits beyond float32, so that type is not compared.
_AS_INTEGERS = {torch.float32: torch.int32, torch.bfloat16: torch.int16, torch.half: torch.int16}


def parameter_checksum(parameters: Iterable[torch.Tensor]) -> int:
    """Sums the bits of each parameter on its own device, so that the model does not cross the bus.
    Sums of integers are equal on any device. A few single elements reveal a permutation."""
    bits = [x.detach().view(_AS_INTEGERS[x.dtype]) for x in parameters if x.dtype in _AS_INTEGERS]
    sums = [int(each.sum(dtype=each.dtype)) for each in bits]
    elements = [Samples([each]).take()[0].tolist() for each in bits]
    return zlib.crc32(repr([sums, elements]).encode())


def buffer_checksum(buffers: NamedTensors) -> str | None:
    """Of all bytes."""
    return checksum(dict(buffers))


def copy_across_nodes(tensors: NamedTensors, agent: AgentClient, nnodes: int, key: Key) -> None:
    """Gives local rank 0 the values of the lowest machine. Equal ones are not sent.

    `nnodes` machines call it with one `key`. It raises TransferError if one of them dies.
    """
    if nnodes < 2 or agent.local_rank > 0:
        return
    packed, number = Packed(tensors), agent.generation + zlib.crc32(repr([*key]).encode())
    with Waiting() as waiting:
        transfer = Transfer(meeting=number, replicas=nnodes, rank=agent.nnodes - agent.node_rank)
        transfer.run(make_options(find_names({}), _library.HOST, waiting), packed.parts())
    assign(tensors, packed.received())


def assign(tensors: NamedTensors, values: Mapping[str, torch.Tensor | None]) -> None:
    """Writes through `.data`, because a backward pass may still need the tensor."""
    for name, own in tensors.items():
        value = values.get(name)
        if value is None or (value.shape, value.dtype) != (own.shape, own.dtype):
            continue  # a cache that has grown with one rank's inputs
        if not torch.equal(own.cpu(), value.cpu()):  # an expanded buffer cannot be written
            with torch.inference_mode(own.is_inference()):
                own.data.copy_(value)
