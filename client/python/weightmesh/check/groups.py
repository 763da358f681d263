"""The checks of `weightmesh check`, their groups, and the settings that all processes share.

A broken driver may crash or hang whatever touches it. So the checks are divided into groups, and
each group runs in a worker process of its own. The main process and the workers both import this
module, which touches no hardware.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

# The names of the checks, as the report shows them. A *gossip* round is one sync of two copies of a
# model. The *stream* is the daemon's own TLS connection, and UCX is its library for RDMA.
MACHINE = "machine limits"
STREAM, TCP = "gossip over the stream", "gossip over UCX's TCP"
KERNELS, SHARED_MEMORY = "GPU kernels", "shared GPU memory"
NCCL, GLOO = "--ddp on NCCL", "--ddp on gloo"
LINK, RDMA, GPUDIRECT = "second machine", "RDMA", "GPUDirect"


class Group(NamedTuple):
    """The checks that one worker process runs."""

    name: str  # worker.py selects the checks by it
    checks: tuple[str, ...]  # The report always has these, and the worker may add others.
    # The next group starts when this one ends, or after this time. So the speeds of a healthy
    # machine are measured one at a time, and a group that hangs takes little time from the others.
    head_start_seconds: float


# The report shows the groups in this order. All head starts together must leave the last group
# enough time to load PyTorch and start NCCL, which can take a minute from a network file system.
GROUPS = (
    Group("machine", (MACHINE,), head_start_seconds=4),
    Group("stream", (STREAM,), head_start_seconds=4),
    Group("tcp", (TCP,), head_start_seconds=4),
    Group("link", (LINK, RDMA, GPUDIRECT), head_start_seconds=12),
    Group("kernels", (KERNELS,), head_start_seconds=12),
    Group("memory", (SHARED_MEMORY,), head_start_seconds=6),
    Group("ddp", (NCCL,), head_start_seconds=0),
)


class Settings(NamedTuple):
    """What the command line has decided. It is stored in the private folder, for the workers."""

    token: str  # the secret from which the daemons' certificates are derived
    daemon_options: list[str]  # for the daemon that reaches the second machine
    # The remaining fields matter only with a second machine.
    has_second_machine: bool = False
    seed: str = ""  # the first machine's address; empty on the first machine
    listen: str = ""  # where this machine's daemon listens
    advertise: str = ""  # where the other machine reaches it
    join_seconds: int = 0  # how long to wait for the other machine

    def write(self, folder: Path) -> None:
        (folder / "settings.json").write_text(json.dumps(self._asdict()))

    @classmethod
    def read(cls, folder: Path) -> Settings:
        return cls(**json.loads((folder / "settings.json").read_text()))
