"""The worker process of `weightmesh check`, which runs one group of checks.

scheduler.py starts one for each group, so that a crash or a hang in a driver costs only that group.
Its argument is a folder whose name is the group's. The checks write their results into that folder.
"""

from __future__ import annotations

import os
import sys
from pathlib import Path

from . import ddp_job, gpu, machine, network
from .context import Context

# By the name of the group, as in groups.GROUPS.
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
