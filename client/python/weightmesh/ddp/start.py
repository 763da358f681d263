"""What all present machines do together before they train: copy weights, and found a run.

Both need the number of machines beforehand, so both begin again if one dies meanwhile.
"""

from __future__ import annotations

import contextlib
import os
import zlib
from typing import Any, Callable

import torch

from .._native import library as _library
from .._native.transfer import Transfer
from .._native.waiting import Waiting
from .._options import find_names, make_options
from .._state.packing import Packed
from .collectives import Collectives
from .link import Link
from .replica import Replica
from .words import refuse

_TRIES_MAX = 3


def _repeat(collectives: Collectives, machines: int, act: Callable[[int], None]) -> None:
    """Until act(machines) has succeeded on all that are left."""
    for _ in range(_TRIES_MAX):
        failure = ""
        try:
            act(machines)
        except RuntimeError as error:
            failure = str(error)
        failures = collectives.compare("the start", failure)
        machines = len(failures)
        if not any(failures.values()):
            return
    raise RuntimeError(f"the machines cannot start together: {max(failures.values())}")


def copy_weights(module: torch.nn.Module, link: Link, collectives: Collectives) -> None:
    """Gives each machine's first rank the values of the lowest rank. Equal ones are not sent."""
    ignored = getattr(module, "_ddp_params_and_buffers_to_ignore", ())
    named = [*module.named_parameters(), *module.named_buffers()]
    tensors = {name: value.detach() for name, value in named if name not in ignored}
    shapes = str([(name, *value.shape, value.dtype) for name, value in tensors.items()])
    kinds = collectives.compare("DistributedDataParallel", zlib.crc32(shapes.encode()))
    for seat, kind in kinds.items():
        if kind != kinds[min(kinds)]:
            refuse(
                f"rank {seat * link.ranks} has another model than rank {min(kinds) * link.ranks}",
                "Give all machines the same script, arguments and versions",
            )

    def copy(machines: int) -> None:
        if machines < 2 or link.local_rank > 0:
            return
        packed, meeting = Packed(tensors), link.generation + link.collectives
        with Waiting() as waiting:
            options = make_options(find_names({}), _library.HOST, waiting)
            transfer = Transfer(meeting=meeting, replicas=machines, rank=link.machines - link.seat)
            transfer.run(options, packed.parts())
        for name, value in packed.received().items():
            if not torch.equal(tensors[name].cpu(), value):  # an expanded buffer cannot be written
                tensors[name].copy_(value)

    _repeat(collectives, len(kinds), copy)


def found_run(
    link: Link, collectives: Collectives, progress: Any, make: Callable[[str, int], Replica]
) -> Replica:
    """`progress` shows from where the script goes on. make(run_id, machines) enters a run."""
    starts = collectives.compare("the first step", progress)
    for seat, start in starts.items():
        if start != starts[min(starts)]:
            refuse(
                f"ranks {min(starts) * link.ranks} and {seat * link.ranks} have not resumed from "
                "the same checkpoint",
                "Without a shared disk, copy rank 0's checkpoint to all machines",
            )
    made: list[Replica] = []

    def enter(machines: int) -> None:
        with contextlib.suppress(IndexError):
            made.pop().leave()
        if not link.runs and link.present[0] != 0:
            raise SystemExit("weightmesh: rank 0 has ended before the first step: see its output")
        link.runs += 1
        name = os.environ["TORCHELASTIC_RUN_ID"] + f".{link.runs}" * (link.runs > 1)
        made.append(make(name, machines))

    _repeat(collectives, len(starts), enter)
    return made[0]
