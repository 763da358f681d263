"""The process that runs one group of checks. Its argument is a folder with the group's name."""

from __future__ import annotations

import os
import sys
from pathlib import Path

from . import ddp_job, gpu, machine, network
from .context import Context

_RUNNERS = {
    "machine": machine.check_machine,
    "stream": network.check_stream,
    "tcp": network.check_tcp,
    "link": network.check_second_machine,
    "kernels": gpu.check_kernels,
    "memory": gpu.check_shared_memory,
    "ddp": ddp_job.check_ddp,
}

if __name__ == "__main__":
    folder = Path(sys.argv[1])
    _RUNNERS[folder.name](Context(folder))
    os._exit(0)  # After a failure, a replica's thread may still wait for its peer.
