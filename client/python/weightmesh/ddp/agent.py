"""Agent: takes a seat, starts the machine's ranks with torchrun's variables, and ends them all when
one fails."""

from __future__ import annotations

import contextlib
import os
import select
import signal
import socket
import subprocess
import tempfile
import time
from pathlib import Path
from typing import Any, Sequence

from .. import _names, _news
from ..launcher import gpus
from ..launcher.addresses import LOOPBACK
from ..launcher.children import CHECKPOINT_GRACE_SECONDS, CHECKPOINT_MARK, ends_with_parent
from ..launcher.messages import JOB_IS_OVER, Stop, describe_end, say
from .hub import FOLDER_VARIABLE, Briefing, Hub
from .plan import Plan
from .seat import NONE, Ask, Seat

_WATCH_SECONDS = 0.1
_SAME_END_SECONDS = 2  # for ranks that fail for one reason to say it
_GRACE_SECONDS = 30  # from SIGTERM to SIGKILL, as under torchrun
# Other signals come to the whole process group.
_PASSED_ON = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2


class _Ended(Exception):
    """A rank has failed, or a signal has come while no rank runs. It holds the return code."""


def _count_ranks(text: str) -> int:
    if text.isdecimal():
        return int(text)
    count = 0 if text == "cpu" else len(gpus.visible(os.environ))
    if text == "gpu" and not count:
        raise Stop("--nproc-per-node gpu finds no GPU: check the driver, or give a number")
    return count or len(os.sched_getaffinity(0))


class Agent:
    def __init__(self, plan: Plan, command: Sequence[str]) -> None:
        self._plan, self._command = plan, command
        self._name = os.environ.get("WEIGHTMESH_REPLICA_PREFIX") or socket.gethostname()
        self._seat = Seat(os.environ["WEIGHTMESH_SOCKET"], _names.run_id(), self._name, self._wait)
        self._ranks: list[subprocess.Popen[bytes]] = []
        self._ended: set[int] = set()
        self._signal = 0
        # Only a rank without our hooks would use MASTER_PORT.
        self._master = socket.create_server((LOOPBACK, 0))

    def run(self) -> int:
        """Returns the exit code."""
        for number in (*_PASSED_ON, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._take_signal)
        parent = os.environ.get(_news.FOLDER_VARIABLE)
        with tempfile.TemporaryDirectory(prefix="weightmesh-ddp-", dir=parent) as folder:
            try:
                self._serve(folder)
            except _Ended as ended:
                code: int = ended.args[0]
                return code if code >= 0 else 128 - code
            finally:
                self._seat.socket.close()  # the other machines go on at once
                self._end_ranks()
        return 0

    def _serve(self, folder: str) -> None:
        plan, machines = self._plan, _names.replicas_min()
        if (plan.seat or 0) >= machines:
            raise ValueError(f"the node rank is {plan.seat}: it must be below --nnodes {machines}")
        ranks = _count_ranks(plan.ranks) if plan.ranks else int(plan.seat == 0)
        self._seat.enter(machines, ranks, plan.seat)
        place = self._seat.place
        memo = self._seat.memo if place.first_gate == NONE else b""
        briefing = Briefing(plan, place.seat, machines, place.ranks, place.generation, memo)
        with contextlib.suppress(AttributeError, OSError):  # the script may save after SIGTERM
            os.memfd_create(CHECKPOINT_MARK)
        with contextlib.closing(Hub(folder, self._seat, briefing)) as hub:
            for k in range(place.ranks):
                self._start(k, self._environment(k, briefing, folder))
            self._await_ranks(hub)

    def _await_ranks(self, hub: Hub) -> None:
        while len(self._ended) < len(self._ranks):
            hub.serve(self._wait, self._ended)
            if not hub.is_used and select.select([self._master], [], [], 0)[0]:
                raise Stop(
                    "the script connects to MASTER_ADDR by itself, which --ddp does not serve. Use "
                    "init_process_group, keep PYTHONPATH, and start Python without -E or -I"
                )
        if hub.last is not None and hub.last.ask != Ask.FINISH and not self._signal:
            self._seat.ask(hub.last._replace(ask=Ask.FINISH, value=b""))

    def _environment(self, k: int, briefing: Briefing, folder: str) -> dict[str, str]:
        rank, size = briefing.seat * briefing.ranks + k, briefing.machines * briefing.ranks
        paths = str(Path(__file__).with_name("boot")), os.environ.get("PYTHONPATH")
        digits = len(str(briefing.machines - 1))
        own = {
            **dict.fromkeys(["RANK", "ROLE_RANK"], rank),
            **dict.fromkeys(["WORLD_SIZE", "ROLE_WORLD_SIZE"], size),
            "LOCAL_RANK": k,
            "LOCAL_WORLD_SIZE": briefing.ranks,
            "GROUP_RANK": briefing.seat,
            "GROUP_WORLD_SIZE": briefing.machines,
            "ROLE_NAME": "default",
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": self._master.getsockname()[1],
            "TORCHELASTIC_RUN_ID": _names.run_id(),
            "TORCHELASTIC_RESTART_COUNT": os.environ.get("WEIGHTMESH_RESTART_COUNT", 0),
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            # Of replicas with different weights, the first by name wins.
            "WEIGHTMESH_REPLICA_PREFIX": f"{briefing.seat:0{digits}}-{self._name}",
            FOLDER_VARIABLE: folder,
        }
        usual = {"GLOO_SOCKET_IFNAME": "lo", "PYTHONUNBUFFERED": 1, "TORCHELASTIC_MAX_RESTARTS": 0}
        if briefing.ranks > 1:
            usual["OMP_NUM_THREADS"] = 1
        return {name: str(value) for name, value in {**usual, **os.environ, **own}.items()}

    def _start(self, k: int, environment: dict[str, str]) -> None:
        stdin, prepare = subprocess.DEVNULL if k else None, ends_with_parent(signal.SIGKILL)
        rank = subprocess.Popen(self._command, env=environment, stdin=stdin, preexec_fn=prepare)
        self._ranks.append(rank)

    def _take_signal(self, number: int, frame: object) -> None:
        if number not in (signal.SIGUSR1, signal.SIGUSR2):
            self._signal = number
        for rank in self._ranks if number in _PASSED_ON else ():
            rank.send_signal(number)

    def _wait(self, sources: list[Any], seconds: float = _WATCH_SECONDS) -> list[Any]:
        ready = select.select(sources, [], [], seconds)[0]
        for k, rank in enumerate(self._ranks):
            if code := rank.poll():
                if len(self._ranks) > 1 and code != JOB_IS_OVER and not self._signal:
                    say(f"local rank {k} {describe_end(code)}, so all ranks of its machine end")
                raise _Ended(code)
            if code == 0:
                self._ended.add(k)
        if self._signal and len(self._ended) == len(self._ranks):
            raise _Ended(0 if self._ranks else -self._signal)
        return ready

    def _end_ranks(self) -> None:
        """After a signal each rank has got it, and may be saving."""
        first = CHECKPOINT_GRACE_SECONDS if self._signal else _SAME_END_SECONDS
        for seconds, number in (first, signal.SIGTERM), (_GRACE_SECONDS, signal.SIGKILL):
            end = time.monotonic() + seconds
            for rank in self._ranks:
                with contextlib.suppress(subprocess.TimeoutExpired):
                    rank.wait(max(end - time.monotonic(), 0))
                rank.send_signal(number)
