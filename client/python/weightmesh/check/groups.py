"""The groups of checks, and the settings that all their processes share."""

from __future__ import annotations

import json
from pathlib import Path
from typing import NamedTuple

MACHINE = "machine limits"
STREAM, TCP = "gossip over the stream", "gossip over UCX's TCP"
KERNELS, SHARED_MEMORY = "GPU kernels", "shared GPU memory"
NCCL, GLOO = "--ddp on NCCL", "--ddp on gloo"
LINK, RDMA, GPUDIRECT = "second machine", "RDMA", "GPUDirect"


class Group(NamedTuple):
    """The checks that one worker process runs."""

    name: str
    checks: tuple[str, ...]  # The report always has these, and the worker may add others.
    # The next group starts when this one ends, or after this time. So the speeds of a healthy
    # machine are measured one at a time, and a group that hangs takes little time from the others.
    head_start_seconds: float


# The report shows the groups in this order. All head starts together must leave the last group
# enough time to load PyTorch and start NCCL, which can take a minute from a network file system.
GROUPS = (
    Group("machine", (MACHINE,), 4),
    Group("stream", (STREAM,), 4),
    Group("tcp", (TCP,), 4),
    Group("link", (LINK, RDMA, GPUDIRECT), 12),
    Group("kernels", (KERNELS,), 12),
    Group("memory", (SHARED_MEMORY,), 6),
    Group("ddp", (NCCL,), 0),
)


class Settings(NamedTuple):
    """What the command line has decided. It is stored in the private folder, for the workers."""

    token: str
    daemon_options: list[str]
    # The remaining fields matter only with a second machine.
    has_second_machine: bool = False
    seed: str = ""  # the first machine's address; empty on the first machine
    listen: str = ""
    advertise: str = ""
    join_seconds: int = 0

    def write(self, folder: Path) -> None:
        (folder / "settings.json").write_text(json.dumps(self._asdict()))

    @classmethod
    def read(cls, folder: Path) -> Settings:
        return cls(**json.loads((folder / "settings.json").read_text()))
