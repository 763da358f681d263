"""Agent: takes a node rank, starts the machine's ranks with torchrun's variables, and ends them all
when one fails."""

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
from typing import Sequence

from .. import _names, _news, _once
from ..launcher import gpus
from ..launcher.addresses import LOOPBACK
from ..launcher.children import CHECKPOINT_GRACE_SECONDS, CHECKPOINT_MARK, ends_with_parent
from ..launcher.messages import JOB_IS_OVER, Stop, describe_end, say
from .daemon_client import NONE, POLL_SECONDS, DaemonClient, Op, Sockets
from .hub import FOLDER_VARIABLE, Hub, NodeInfo
from .plan import Plan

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
        path = os.environ["WEIGHTMESH_SOCKET"]
        self._daemon = DaemonClient(path, _names.run_id(), self._name, self._poll)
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
                self._daemon.socket.close()  # the other machines go on at once
                self._end_ranks()
        return 0

    def _serve(self, folder: str) -> None:
        plan, nnodes = self._plan, _names.replicas_min()
        if (plan.node_rank or 0) >= nnodes:
            raise ValueError(
                f"the node rank is {plan.node_rank}: it must be below --nnodes {nnodes}"
            )
        wanted = plan.nproc_per_node or ("1" if plan.node_rank == 0 else "0")
        self._daemon.enter(nnodes, _count_ranks(wanted), plan.node_rank)
        own = self._daemon.membership
        run_info = self._daemon.run_info if own.first_step_barrier == NONE else b""
        node = NodeInfo(plan, own.node_rank, nnodes, own.local_world_size, own.generation, run_info)
        with contextlib.suppress(AttributeError, OSError):  # the script may save after SIGTERM
            os.memfd_create(CHECKPOINT_MARK)
        with contextlib.closing(Hub(folder, self._daemon, node)) as hub:
            for k in range(node.local_world_size):
                self._start(k, self._environment(k, node, folder))
            self._await_ranks(hub)

    def _await_ranks(self, hub: Hub) -> None:
        while len(self._ended) < len(self._ranks):
            hub.serve(self._poll, self._ended)
            if not hub.is_used and select.select([self._master], [], [], 0)[0]:
                raise Stop(
                    "the script connects to MASTER_ADDR by itself, which --ddp does not serve. Use "
                    "init_process_group, keep PYTHONPATH, and start Python without -E or -I"
                )
        last = hub.last_forwarded
        if last is not None and last.op != Op.FINISH and not self._signal:
            self._daemon.request(last._replace(op=Op.FINISH, value=b""))

    def _environment(self, k: int, node: NodeInfo, folder: str) -> dict[str, str]:
        rank, size = node.node_rank * node.local_world_size + k, node.nnodes * node.local_world_size
        paths = str(Path(__file__).with_name("boot")), os.environ.get("PYTHONPATH")
        digits = len(str(node.nnodes - 1))
        own = {
            **dict.fromkeys(["RANK", "ROLE_RANK"], rank),
            **dict.fromkeys(["WORLD_SIZE", "ROLE_WORLD_SIZE"], size),
            "LOCAL_RANK": k,
            "LOCAL_WORLD_SIZE": node.local_world_size,
            "GROUP_RANK": node.node_rank,
            "GROUP_WORLD_SIZE": node.nnodes,
            "ROLE_NAME": "default",
            "MASTER_ADDR": LOOPBACK,
            "MASTER_PORT": self._master.getsockname()[1],
            "TORCHELASTIC_RUN_ID": _names.run_id(),
            "TORCHELASTIC_RESTART_COUNT": os.environ.get("WEIGHTMESH_RESTART_COUNT", 0),
            "TORCHELASTIC_USE_AGENT_STORE": True,
            "PYTHONPATH": os.pathsep.join(filter(None, paths)),
            # Of replicas with different weights, the first by name wins.
            "WEIGHTMESH_REPLICA_PREFIX": f"{node.node_rank:0{digits}}-{self._name}",
            FOLDER_VARIABLE: folder,
        }
        usual = {"GLOO_SOCKET_IFNAME": "lo", "PYTHONUNBUFFERED": 1, "TORCHELASTIC_MAX_RESTARTS": 0}
        if node.local_world_size > 1:
            usual.update({"OMP_NUM_THREADS": 1, _once.VARIABLE: folder})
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

    def _poll(self, sockets: Sockets) -> Sockets:
        ready = select.select(sockets, [], [], POLL_SECONDS)[0]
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
