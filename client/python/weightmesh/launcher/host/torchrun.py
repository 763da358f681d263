"""Finds the worker processes of a torchrun that `weightmesh run` has started as its command.

Slurm warns of a time limit with SIGUSR1, which would kill torchrun itself. So the launcher sends
that signal directly to the workers, which then save a checkpoint. A worker is recognized by a
variable that torchrun puts into its environment.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from collections.abc import Iterator, Sequence

from ..._base.children import list_children

_COMMANDS = {"torchrun", "torch.distributed.run", "torch.distributed.launch"}


def is_in(command: Sequence[str]) -> bool:
    """Whether the command runs torchrun, also within the text of `sh -c`."""
    return any(os.path.basename(word) in _COMMANDS for word in " ".join(command).split())


def workers_of(trainer: int) -> list[int]:
    """The pids of the torchrun workers below the process `trainer`, without their own children.

    If that process has the variable itself, then all below it have inherited it, and none counts.
    """
    return [] if _is_worker(trainer) else list(_workers_below(trainer))


def _workers_below(parent: int) -> Iterator[int]:
    for child in list_children(parent):
        if _is_worker(child):
            yield child
        else:
            yield from _workers_below(child)


def _is_worker(pid: int) -> bool:
    with contextlib.suppress(OSError):
        return b"TORCHELASTIC_RUN_ID=" in Path(f"/proc/{pid}/environ").read_bytes()
    return False
