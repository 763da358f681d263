"""WorkerGroup: the processes of one machine's ranks under `weightmesh run --ddp`.

The *agent*, which replaces torchrun on the machine, starts and ends the script's ranks through it.
"""

from __future__ import annotations

import contextlib
import signal
import subprocess
import time
from typing import NamedTuple
from collections.abc import Iterable, Mapping

from ..._base.children import ends_with_parent
from .inner_launch import Workers

GRACE_SECONDS = 30  # from SIGTERM to SIGKILL, as under torchrun


class Failure(NamedTuple):
    local_rank: int
    code: int  # as in Popen.returncode: -N for signal N


class WorkerGroup:
    """Processes in the order of their local ranks. `running` are ones that have already started."""

    def __init__(self, running: Iterable[subprocess.Popen[bytes]] = ()) -> None:
        self._ranks = list(running)
        self.succeeded: set[int] = set()  # the local ranks that `poll` has seen exit with 0

    def __len__(self) -> int:
        return len(self._ranks)

    @property
    def is_done(self) -> bool:
        """Whether all ranks have exited with 0. An empty group is done, too."""
        return len(self.succeeded) == len(self._ranks)

    def start(self, local_rank: int, workers: Workers, environment: Mapping[str, str]) -> None:
        """Starts one rank, which dies with the agent. Only local rank 0 gets standard input."""
        stdin, stdout, stderr = workers.streams
        rank = subprocess.Popen(
            workers.command_of(local_rank),
            cwd=workers.folder,
            env=environment,
            stdin=subprocess.DEVNULL if local_rank else stdin,
            stdout=stdout,
            stderr=stderr,
            preexec_fn=ends_with_parent(signal.SIGKILL),
        )
        self._ranks.append(rank)

    def poll(self) -> Failure | None:
        """Returns the lowest rank that has failed, if any. It does not block."""
        for local_rank, rank in enumerate(self._ranks):
            if code := rank.poll():
                return Failure(local_rank, code)
            if code == 0:
                self.succeeded.add(local_rank)
        return None

    def send_signal(self, number: int) -> None:
        for rank in self._ranks:
            rank.send_signal(number)

    def kill_all_but_first(self) -> subprocess.Popen[bytes]:
        """Returns the first process, which keeps running."""
        first, *others = self._ranks
        for each in others:
            each.kill()
            each.wait()
        return first

    def end(self, seconds_to_sigterm: float) -> None:
        """Gives the ranks time to end by themselves, and then sends SIGTERM and SIGKILL."""
        for seconds, number in (
            (seconds_to_sigterm, signal.SIGTERM),
            (GRACE_SECONDS, signal.SIGKILL),
        ):
            end = time.monotonic() + seconds
            for rank in self._ranks:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    rank.wait(max(end - time.monotonic(), 0))
                rank.send_signal(number)
