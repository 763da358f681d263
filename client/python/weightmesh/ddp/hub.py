"""Hub: joins the requests of a machine's ranks into one, because they have one seat.

A rank that waits for the others of its machine does so here, where a summons can reach it.
"""

from __future__ import annotations

import contextlib
import os
import socket
import time
from multiprocessing.connection import Connection
from typing import Any, Callable, Iterator, NamedTuple

from ..launcher.messages import Stop, say
from .plan import Plan
from .seat import Answer, Ask, Request, Seat, join_texts

FOLDER_VARIABLE = "WEIGHTMESH_DDP_FOLDER"
# Only the machine's first rank asks these.
_OF_ONE = Ask.BEGIN, Ask.PEEK, Ask.FINISH
# A rank goes on without these if the others do something else. The first ones yield first.
_OPTIONAL = Ask.LOOK, Ask.GATE, Ask.SYNC


class Briefing(NamedTuple):
    """The hub's first message to a rank."""

    plan: Plan
    seat: int
    machines: int
    ranks: int  # of a machine
    generation: int
    memo: bytes  # empty unless the machine is late


@contextlib.contextmanager
def address_in(folder: str) -> Iterator[str]:
    """The folder's own path may be too long for a socket."""
    descriptor = os.open(folder, os.O_PATH)
    try:
        yield f"/proc/self/fd/{descriptor}/hub"
    finally:
        os.close(descriptor)


class Hub:
    """Only this user may enter `folder`."""

    def __init__(self, folder: str, seat: Seat, briefing: Briefing) -> None:
        self._seat, self._briefing = seat, briefing
        self._listener = socket.socket(socket.AF_UNIX)
        with address_in(folder) as address:
            self._listener.bind(address)
        self._listener.listen(briefing.ranks)
        self._connections: dict[int, Connection] = {}
        self._requests: dict[int, Request] = {}
        self._asked_at: dict[int, float] = {}
        self.last: Request | None = None  # that has gone to the daemon
        self.is_used = False

    def serve(self, wait: Callable[[list[Any]], list[Any]], ended: set[int]) -> None:
        """Waits once. `ended` has the ranks that have exited with 0."""
        ready = wait([self._listener, self._seat.socket, *self._connections.values()])
        if self._seat.socket in ready:  # a living daemon only answers
            self._seat.connect()
        if self._listener in ready:
            self._accept()
        for rank, connection in list(self._connections.items()):
            if connection in ready:
                self._receive(rank)
        self._end_long_looks()
        if self._requests and len(ended.union(self._requests)) == self._briefing.ranks:
            self._decide()

    def close(self) -> None:
        """Ranks that wait here exit."""
        self._listener.close()
        for connection in self._connections.values():
            connection.close()

    def _accept(self) -> None:
        connection = Connection(self._listener.accept()[0].detach())
        with contextlib.suppress(EOFError, OSError):
            rank = connection.recv()
            if rank in self._asked_at:
                raise Stop(
                    "a second process of one rank calls init_process_group. Let --nproc-per-node "
                    "start the ranks, and launch each script by itself"
                )
            connection.send(self._briefing)
            self._connections[rank], self._asked_at[rank], self.is_used = connection, 0, True

    def _receive(self, rank: int) -> None:
        try:
            self._requests[rank] = request = self._connections[rank].recv()
        except (EOFError, OSError):
            self._requests.pop(rank, None)
            self._connections.pop(rank).close()
            return
        self._asked_at[rank] = time.monotonic()
        if request.ask in _OF_ONE:
            self._answer([rank], self._ask_daemon(request))

    def _ask_daemon(self, request: Request) -> Answer:
        self.last = request
        return self._seat.ask(request)

    def _answer(self, ranks: list[int], answer: Answer) -> None:
        for rank in ranks:
            del self._requests[rank]
            with contextlib.suppress(OSError):  # the agent finds out why it has ended
                self._connections[rank].send(answer)

    def _asking(self, ask: Ask) -> list[int]:
        return sorted(rank for rank, each in self._requests.items() if each.ask == ask)

    def _end_long_looks(self) -> None:
        """The other ranks may wait for the very file that this one is about to write."""
        for rank in self._asking(Ask.LOOK):
            if time.monotonic() > self._asked_at[rank] + self._requests[rank].patience_ms / 1e3:
                say(
                    f"local rank {rank} goes on with this machine's own weights, because the other "
                    "ranks have not come to average them. Let them wait in dist.barrier()"
                )
                self._answer([rank], Answer())

    def _decide(self) -> None:
        ranks, looking = sorted(self._requests), self._asking(Ask.LOOK)
        first, is_whole = self._requests[ranks[0]], len(ranks) == self._briefing.ranks
        if looking and is_whole:
            return self._answer(ranks, Answer(True, self._requests[looking[0]].key))
        if not is_whole or self._asking(first.ask) != ranks:
            for some in filter(None, map(self._asking, _OPTIONAL)):
                return self._answer(some, Answer())
            raise Stop(
                "some ranks of this machine call a collective, and the others have ended or call "
                "another one. All ranks must make the same calls, as under torchrun"
            )
        values = [self._requests[rank].value for rank in ranks]
        value = join_texts(*values) if any(values) else b""
        if first.ask in (Ask.SYNC, Ask.AT_HOME):
            return self._answer(ranks, Answer(values={self._briefing.seat: value}))
        self._answer(ranks, self._ask_daemon(first._replace(value=value)))
