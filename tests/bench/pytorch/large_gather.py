"""A torchrun script that gathers 500 MB, and prints how much extra memory that takes.

weightmesh run --ddp --local 2 tests/bench/pytorch/large_gather.py

Under --ddp, a collective passes through each machine's *agent* (the ranks' parent process, which
replaces torchrun) and its daemon. The script shows whether those keep needless copies.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from pathlib import Path
from collections.abc import Iterator

import torch
import torch.distributed as dist

RESULT_BYTES = 500_000_000


def status(pid: int, field: str) -> str:
    """Returns "" if the process has ended."""
    with contextlib.suppress(OSError):
        return str(re.findall(rf"{field}:\s*(\S+)", Path(f"/proc/{pid}/status").read_text())[0])
    return ""


def daemon_pid() -> int:
    """The launcher is the parent of the agent and of the daemon."""
    wanted = "weightmeshd", status(os.getppid(), "PPid")
    pids = map(int, filter(str.isdigit, os.listdir("/proc")))
    return next(pid for pid in pids if (status(pid, "Name"), status(pid, "PPid")) == wanted)


def peak_bytes(pid: int) -> int:
    return 1024 * int(status(pid, "VmHWM"))


@contextlib.contextmanager
def measured(name: str, new_result_bytes: int = 0) -> Iterator[None]:
    """Sums the growth of the peaks of this rank, its agent and the daemon."""
    pids = os.getpid(), os.getppid(), daemon_pid()
    for pid in pids:
        Path(f"/proc/{pid}/clear_refs").write_text("5")  # resets the peak
    dist.barrier()
    before, began = sum(map(peak_bytes, pids)), time.monotonic()
    yield
    extra = (sum(map(peak_bytes, pids)) - before - new_result_bytes) / RESULT_BYTES
    if dist.get_rank() == 0:
        print(f"{name}: {time.monotonic() - began:.1f} s, extra memory {extra:.2f} x the result")
    dist.barrier()


def main() -> None:
    dist.init_process_group("gloo")
    size = dist.get_world_size()
    own = torch.full([RESULT_BYTES // size], dist.get_rank(), dtype=torch.uint8)
    parts = [own.clone() for _ in range(size)]
    with measured("all_gather"):
        dist.all_gather(parts, own)
    assert all(each.min() == each.max() == rank for rank, each in enumerate(parts))
    with measured("all_gather_object", RESULT_BYTES):
        dist.all_gather_object(parts[:], own)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
