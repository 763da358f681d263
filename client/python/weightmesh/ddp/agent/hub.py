"""Hub: the server through which the ranks of one machine reach the other machines.

It runs in the *agent*, the process that replaces torchrun under `weightmesh run --ddp`. The daemon
sees a machine as one member, so the hub waits until every local rank has sent a request, merges
them, and forwards the result.

Ranks also wait for each other here before they enter a collective on NCCL or gloo. Unlike those,
the hub can *interrupt* a waiting rank when another rank needs it for an *average* of the machines'
weights. `_decide` lists the rules.

The agent calls `serve` in a loop, and `close` at the end. A request's `op` is its kind:

- BEGIN, PEEK and FINISH concern one rank: the training begins, a question whether another machine
  waits for an average, and the exit barrier.
- AVERAGE asks for an average, and BEFORE_ERROR is a barrier before a rank raises. Both time out.
- LOCAL_STEP, LOCAL_BARRIER and LOCAL_GATHER are collectives within this machine.
- All others, such as STEP_BARRIER and ALL_GATHER, need all local ranks and go to the daemon.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from multiprocessing.connection import Connection
from pathlib import Path
from typing import NamedTuple
from collections.abc import Iterator

from ..._base.messages import Stop, say
from ...launcher.arguments.ddp_plan import Plan
from ..base.daemon_client import DaemonClient, Op, Poll, Reader, Reply, Request, pack_strings
from ..base.keys import Key
from ..base.layout import Layout
from ..files.checkpoint_backup import CheckpointBackup
from .inner_launch import Handover, Workers
from .stragglers import Stragglers

FOLDER_VARIABLE = "WEIGHTMESH_DDP_FOLDER"  # names the folder that the agent shares with its ranks
# Files in that folder, which serve as flags.
SIGNAL_MARK = "signal"  # the agent has got a signal
# The agent is ending a healthy script, which must save its model first. The file has the node ranks
# that are left, as JSON.
SAVE_MARK = "save"
UNDEALT_MARK = "undealt"  # the Trainer's work cannot be dealt; the file says why, as JSON
_SOCKET = "hub"
_PEEK_SECONDS = 1
# A rank makes these requests without the others.
_OF_ONE_RANK = Op.BEGIN, Op.PEEK, Op.FINISH
# A rank can go on without these. To end a deadlock, they get an empty reply in this order.
_OPTIONAL = Op.AVERAGE, Op.LOCAL_STEP, Op.STEP_BARRIER, Op.LOCAL_BARRIER, Op.BEFORE_ERROR


class NodeInfo(NamedTuple):
    """The hub's first message to a rank."""

    plan: Plan
    node_rank: int
    layout: Layout
    generation: int  # a random number that identifies this start of the job
    run_info: bytes  # the run's settings if this machine joins a running job; otherwise empty
    collective_count: int  # the all-gathers that the agents have made before the script started
    founders: int  # the machines that begin this start; the higher node ranks are vacant

    @property
    def ranks(self) -> range:
        """The global ranks of this machine."""
        return self.layout.ranks_of(self.node_rank)


class Restart(Exception):
    """The agent ends its ranks, and starts them again when enough machines are there."""


@contextlib.contextmanager
def _address_in(folder: str) -> Iterator[str]:
    """The hub's address. The folder's own path may be too long for a socket."""
    descriptor = os.open(folder, os.O_PATH)
    try:
        yield f"/proc/self/fd/{descriptor}/{_SOCKET}"
    finally:
        os.close(descriptor)


def connect_to_hub(folder: str) -> Connection:
    with socket.socket(socket.AF_UNIX) as plain, _address_in(folder) as address:
        plain.setblocking(True)
        try:
            plain.connect(address)
        except (FileNotFoundError, ConnectionError):
            raise SystemExit(
                "weightmesh: the ranks of this job have ended. Launch each script by itself"
            ) from None
        return Connection(plain.detach())


class Hub:
    """Listens in `folder`, which only this user may enter, because messages are pickled.

    Every rank number in this class is a local rank.
    """

    def __init__(
        self, folder: str, daemon: DaemonClient, node: NodeInfo, backup: CheckpointBackup
    ) -> None:
        self._folder, self._daemon, self._node, self._backup = folder, daemon, node, backup
        self._has_checked_sizes = False
        self._peeked_at = time.monotonic()
        self._listener = socket.socket(socket.AF_UNIX)
        with _address_in(folder) as address:
            self._listener.bind(address)
        self._listener.listen(len(node.ranks))
        self._connections: dict[int, Connection] = {}
        self._requests: dict[int, Request] = {}  # by rank: those that await their replies
        # By rank: the time of its last request, or 0 before the first. Entries are never removed,
        # so the keys are the ranks that have ever connected.
        self._requested_at: dict[int, float] = {}
        # Tells the user about a rank that keeps the others waiting.
        self._stragglers = Stragglers(node.ranks[0], say)
        # The agent builds its FINISH from this request.
        self.last_forwarded: Request | None = None

    @property
    def is_used(self) -> bool:
        """Whether any rank has connected."""
        return bool(self._requested_at)

    def serve(self, poll: Poll, ended: set[int]) -> None:
        """Polls once, and replies where it can. `ended` has the ranks that have exited with 0."""
        ready = poll([self._listener, self._daemon.socket, *self._connections.values()])
        if self._daemon.socket in ready:  # no reply is due, so the daemon has closed the socket
            self._daemon.connect()
        if self._listener in ready:
            self._accept()
        for rank, connection in list(self._connections.items()):
            if connection in ready:
                self._receive(rank)
        self._expire_requests()
        self._watch_job_while_joining()
        if not self._requests:
            return
        still_working = set(range(len(self._node.ranks))).difference(ended, self._requests)
        if not still_working:
            self._decide()
            return
        newest = max(self._requests, key=self._requested_at.__getitem__)
        waited = time.monotonic() - self._requested_at[newest]
        timeout_seconds = self._requests[newest].timeout_ms / 1e3
        self._stragglers.on_wait(min(still_working), waited, timeout_seconds)

    def close(self) -> None:
        """Makes the ranks that wait here exit."""
        self._listener.close()
        Path(self._folder, _SOCKET).unlink(missing_ok=True)
        for connection in self._connections.values():
            connection.close()

    def _accept(self) -> None:
        """Takes a new connection, whose first message is the rank's number.

        A torchrun within the command sends its Workers instead. Handover then makes the agent start
        them.
        """
        connection = Connection(self._listener.accept()[0].detach())
        with contextlib.suppress(EOFError, OSError):
            greeting = connection.recv()
            if isinstance(greeting, Workers) and not self.is_used:
                raise Handover(connection, greeting)
            # Either a torchrun comes after ranks have connected, or a rank connects twice.
            if isinstance(greeting, Workers) or greeting in self._requested_at:
                raise Stop(
                    "a second process of one rank calls init_process_group. Let --nproc-per-node "
                    "start the ranks, and launch each script by itself"
                )
            connection.send(self._node)
            rank = greeting
            self._connections[rank], self._requested_at[rank] = connection, 0

    def _receive(self, rank: int) -> None:
        """Reads one request, and answers it at once if it does not need all local ranks."""
        try:
            self._requests[rank] = request = self._connections[rank].recv()
        except (EOFError, OSError):
            self._requests.pop(rank, None)
            self._connections.pop(rank).close()
            return
        self._requested_at[rank] = time.monotonic()
        if request.op in _OF_ONE_RANK:
            self._reply([rank], self._forward(request))
        elif request.members:  # a barrier of some ranks
            arrived = [k for k, each in self._requests.items() if each.members == request.members]
            if len(arrived) == len(request.members):
                self._reply(arrived, Reply())

    def _forward(self, request: Request) -> Reply:
        """Sends a request to the daemon.

        Raises Restart if a machine has left before the first step.
        """
        self.last_forwarded = request
        self._backup.on_request(request.saved_step)
        reply = self._daemon.request(request)
        self._backup.on_order(reply.backup)
        # The training has not begun here, and this machine is not joining a running job.
        is_starting = not (self._daemon.has_begun or self._node.run_info)
        has_lost_machine = max(len(reply.present), len(reply.values)) < self._node.founders
        if is_starting and has_lost_machine:
            raise Restart  # the job would lack that machine for good
        # The first all-gather that carries data shows how many ranks each machine has.
        if not self._has_checked_sizes and any(reply.values.values()):
            self._check_sizes(reply)
        return reply

    def _watch_job_while_joining(self) -> None:
        """Lets the daemon end the ranks of a late machine, which may wait for weights in vain."""
        is_joining = self._node.run_info and not self._daemon.has_begun
        if is_joining and time.monotonic() > self._peeked_at + _PEEK_SECONDS:
            self._peeked_at = time.monotonic()
            self._daemon.request(Request(Op.PEEK, Key()))

    def _check_sizes(self, reply: Reply) -> None:
        """Raises Stop if another machine has a different number of ranks than assumed.

        The agents cannot know that number if the command starts the ranks by itself.
        """
        self._has_checked_sizes = True
        for node_rank, value in reply.values.items():
            # A machine's value has one string for each of its ranks.
            reader, size = Reader(value), 0
            while reader.tell() < len(value):
                reader.string()
                size += 1
            assumed = self._node.layout.sizes[node_rank]
            if size not in (0, assumed):  # a machine whose ranks have no data sends no strings
                raise Stop(
                    f"the command starts {size} ranks on node rank {node_rank}, instead of "
                    f"{assumed}. Give each machine's --nproc-per-node to `weightmesh run`, too"
                )

    def _reply(self, ranks: list[int], reply: Reply) -> None:
        for rank in ranks:
            del self._requests[rank]
            with contextlib.suppress(OSError):  # the agent finds out why the rank has ended
                self._connections[rank].send(reply)

    def _requesting(self, op: Op) -> list[int]:
        """The ranks that wait with this kind of request."""
        return sorted(rank for rank, each in self._requests.items() if each.op == op)

    def _expire_requests(self) -> None:
        """Answers the requests that have timed out with an empty reply.

        The other ranks may never come. For example, they may be polling for a file that this rank
        writes.
        """
        for rank in self._requesting(Op.AVERAGE) + self._requesting(Op.BEFORE_ERROR):
            if time.monotonic() > self._requested_at[rank] + self._requests[rank].timeout_ms / 1e3:
                self._reply([rank], Reply())

    def _decide(self) -> None:
        """Answers at least one rank. Call it when every living rank waits.

        1. If a rank requests an average, all ranks are interrupted for it.
        2. If the requests differ, or a rank has ended, an optional request gets an empty reply.
           Without one the script is wrong, and this raises Stop.
        3. Otherwise the ranks' values are merged. The hub answers a local request itself, and
           forwards any other to the daemon.
        """
        ranks = sorted(self._requests)
        averaging = self._requesting(Op.AVERAGE)
        first = self._requests[ranks[0]]
        all_live = len(ranks) == len(self._node.ranks)
        if averaging and all_live:
            self._stragglers.on_average()
            interrupt = Reply(is_interrupt=True, key=self._requests[averaging[0]].key)
            return self._reply(ranks, interrupt)
        have_same_op = self._requesting(first.op) == ranks
        if not (all_live and have_same_op):
            for op in _OPTIONAL:
                if waiting := self._requesting(op):
                    return self._reply(waiting, Reply())
            raise Stop(
                "some ranks of this machine call a collective, and the others have ended or call "
                "another one. All ranks must make the same calls, as under torchrun"
            )
        self._stragglers.on_arrivals(self._requested_at, first.op == Op.LOCAL_STEP)
        values = [self._requests[rank].value for rank in ranks]
        value = pack_strings(*values) if any(values) else b""
        stays_within_machine = first.op >= Op.LOCAL_STEP  # Op lists the local kinds last
        if stays_within_machine:
            return self._reply(ranks, Reply(values={self._node.node_rank: value}))
        self._reply(ranks, self._forward(first._replace(value=value)))
