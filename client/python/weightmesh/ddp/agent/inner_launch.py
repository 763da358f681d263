"""Lets a command start its own ranks through torchrun, as `accelerate launch` does.

Under `weightmesh run --ddp` the ranks must be started by the *agent*, our replacement for torchrun.
The agent first runs such a command like any script. Where the command's torchrun would start its
workers, a hook calls `hand_over`. That sends their command line and the standard streams to the
agent, and waits. The command goes on when the ranks have succeeded.
"""

from __future__ import annotations

import contextlib
import os
import socket
import sys
from multiprocessing import reduction
from multiprocessing.connection import Connection
from typing import TYPE_CHECKING, NamedTuple
from collections.abc import Mapping, Sequence

if TYPE_CHECKING:
    from torch.distributed.launcher.api import LaunchConfig

_STANDARD_STREAMS = [0, 1, 2]
_LOCAL_RANK_MACRO = "${local_rank}"  # torchrun replaces this in the workers' arguments


class Workers(NamedTuple):
    """How to start the ranks of one machine."""

    command: Sequence[str]
    environment: Mapping[str, str]
    size: int  # the number of ranks
    folder: str | None = None  # the working folder; set only by a torchrun within the command
    streams: Sequence[int | None] = (None, None, None)  # stdin, stdout, stderr; None: the agent's
    nnodes: range = range(1, 2)  # the numbers of machines that the command expects; 1 fits any job

    def command_of(self, local_rank: int) -> list[str]:
        if self.folder is None:  # no torchrun is involved, so there is no macro to replace
            return list(self.command)
        return [word.replace(_LOCAL_RANK_MACRO, str(local_rank)) for word in self.command]


class Handover(Exception):
    """Raised in the agent when a command's torchrun has sent its workers.

    That command waits until `close`.
    """

    def __init__(self, connection: Connection, workers: Workers) -> None:
        self._connection = connection
        with socket.socket(fileno=os.dup(connection.fileno())) as plain:
            self._streams = reduction.recvfds(plain, len(_STANDARD_STREAMS))
        self.workers = workers._replace(streams=self._streams)

    def close(self, has_succeeded: bool = False) -> None:
        """Tells the waiting command whether its ranks have succeeded."""
        while self._streams:
            os.close(self._streams.pop())
        with contextlib.suppress(OSError), self._connection:
            self._connection.send(has_succeeded)


def hand_over(
    hub: Connection, config: LaunchConfig, entrypoint: object, arguments: Sequence[object]
) -> None:
    """Runs in the command, in place of torchrun's `launch_agent`, whose arguments it takes.

    `hub` is the connection to the agent, and `config` is torchrun's LaunchConfig. It returns when
    the ranks have succeeded, and exits otherwise.
    """
    # With --run-path torchrun would call runpy in each worker. A new interpreter does the same.
    if getattr(entrypoint, "__name__", "") == "run_script_path":
        entrypoint = sys.executable
    if not isinstance(entrypoint, str):
        raise SystemExit(
            "weightmesh: --ddp cannot start the ranks with a Python function. Call that function "
            "from a script, and let --nproc-per-node start the ranks"
        )
    command = [entrypoint, *map(str, arguments)]
    nnodes = range(config.min_nodes, config.max_nodes + 1)
    with hub, socket.socket(fileno=os.dup(hub.fileno())) as plain:
        hub.send(Workers(command, dict(os.environ), config.nproc_per_node, os.getcwd(), (), nnodes))
        with contextlib.suppress(EOFError, OSError):
            reduction.sendfds(plain, _STANDARD_STREAMS)
            if hub.recv():
                return
    raise SystemExit(1)  # the agent says why
