"""DaemonClient: the connection through which a machine's collectives reach other machines.

Under `weightmesh run --ddp` an *agent* process replaces torchrun on each machine. It uses this
client to talk to the local weightmesh daemon over a Unix socket: it sends one Request at a time for
all its ranks, and waits for the Reply. The ranks send the same Request objects to the agent's
*hub*, which merges them. proto/collective.h defines the bytes.

The client keeps a copy of the machine's state in the job. So if the daemon restarts, the client
reconnects, restores that state and repeats its request.

The agent calls `enter` before each start of the script, and then `request` any number of times.
"""

from __future__ import annotations

import contextlib
import dataclasses
import enum
import hashlib
import io
import os
import secrets
import socket
import struct
import time
import zlib
from multiprocessing.connection import Connection
from typing import Callable, NamedTuple, Union

from ..._base.messages import JOB_IS_OVER, Stop, say
from .keys import Key

NONE = 2**64 - 1  # no node rank, or no step
# Each message begins with a header, whose third and fourth fields are its type and payload size.
_HEADER = struct.Struct("<IHHII")
_MAGIC, _VERSION = 0x31414D57, 5
_REQUEST, _REPLY = 19, 20  # the types of messages
# The kinds of replies, as in collective::AnswerType.
_GO = 0  # the request is done
_INTERRUPT = 1  # another all-gather must come first
_NOTICE = 2  # a text for the user; the request stays open
_REFUSED = 3  # the request has failed
_NO_PLACE = 4  # likewise, and starting this machine again would not help
_LOST = 5  # the script must end, usually because a machine is lost
_CONNECT_SECONDS_MAX = 600  # as long as the other machines wait for this one at the start
_QUIET_SECONDS = 5  # a daemon restarts within this time, which is not worth a message
POLL_SECONDS = 0.1

Sockets = list[Union[socket.socket, Connection]]
# Waits up to POLL_SECONDS, and returns the sockets that can be read. Raises if a rank has failed.
Poll = Callable[[Sockets], Sockets]


class Op(enum.IntEnum):
    """The kinds of requests. Those below 100 go to the daemon, and the hub answers the others.

    An *average* gives all ranks the same weights. A *late* machine joins a job that is training.
    """

    ENTER = 0  # takes a node rank
    BEGIN = 1  # the training begins
    STEP_BARRIER = 2  # waits while this machine is too many steps ahead of another
    ALL_GATHER = 3
    PEEK = 4  # does another machine wait for this one to average?
    JOIN = 5  # a late machine is ready to train
    FINISH = 6  # the exit barrier
    AVERAGE = 100  # interrupts the machine's other ranks, so that all take part in an average
    LOCAL_STEP = 101  # an all-gather within the machine, before a step
    LOCAL_BARRIER = 102  # precedes a collective on the script's own backend
    LOCAL_GATHER = 103  # a collective of the script that stays within the machine
    BEFORE_ERROR = 104  # a barrier that expires, because the error may be this rank's alone


class Work(NamedTuple):
    """How far a machine has come in a job that deals: collective::DealtWork and SampleCounts."""

    dealt_step: int = 0
    synced_step: int = 0
    read: int = 0
    repeated: int = 0
    unread: int = 0


class Request(NamedTuple):
    """What a rank, or the hub for all its ranks, waits for."""

    op: Op
    key: Key  # identifies the all-gather
    step: int = 0  # the training steps so far
    source: int = NONE  # for a broadcast: the node rank whose value is required
    step_us: int = 0  # the usual time of a step
    timeout_ms: int = 0  # how long the other machines wait for this script; 0: forever
    value: bytes = b""
    members: tuple[int, ...] = ()  # the ranks of a LOCAL_BARRIER; empty means the whole machine
    saved_step: int = 0  # of the script's last checkpoint
    has_moved_data: bool = False  # the time since the last reply has gone into a large collective
    # These four describe the training loop, for BEGIN.
    restarts: bool = False  # all machines restart when one comes or goes
    keeps_going: bool = False  # it trains on without a lost machine
    needs_all: bool = False  # it cannot resume with another world size
    deals: bool = False  # the other machines can take over a machine's work
    work: Work = Work()


@dataclasses.dataclass
class MachineReport:
    """What the agent adds to each request: the last fields of collective::RequestOptions."""

    first_rank: int = 0  # the global rank of this machine's first process
    ranks: int = 0
    stored_step: int = 0  # of the newest checkpoint that this machine could supply
    offered_step: int = 0  # of the checkpoint that node rank 0 is ready to back up
    was_signalled: bool = False
    has_succeeded: bool = False  # all ranks have exited with 0


class BackupOrder(NamedTuple):
    """Asks node rank 0 to copy its checkpoint of `step` to the node rank `keeper`."""

    step: int = 0  # 0: there is nothing to copy
    keeper: int = 0


class Lost(Exception):
    """The script must end, usually because a machine is lost. The text says why."""

    def __init__(self, text: str, recovery: int) -> None:
        super().__init__(text)
        # As in collective::Recovery.
        self.must_save, self.restarts = recovery < 2, recovery > 0
        self.joins_again = recovery == 3


class Reply(NamedTuple):
    """The answer to a Request, from the daemon or from the hub."""

    is_interrupt: bool = False  # take part in the all-gather `key`, and then repeat the request
    key: Key = Key()
    present: tuple[int, ...] = ()  # node ranks; empty if the hub has answered
    values: dict[int, bytes] = {}  # by node rank
    may_restart: bool = False  # a restart would give a larger or a complete world
    backup: BackupOrder = BackupOrder()
    machines: bytes = b""  # for the Dealer: how far each has come


class Membership(NamedTuple):
    """This machine's place in the job: collective::MemberPosition."""

    world: int  # a hash of the run's name
    id: int  # drawn by the agent at each `enter`
    connections: int  # how often the agent has connected, with this id
    nnodes: int  # of this start
    nnodes_min: int  # 0: as on the other machines
    nnodes_max: int
    nnodes_needed: int  # for the next start, if that is more than nnodes_min
    last_generation: int  # of the start before this one
    keeps_size: int  # 1: each start has nnodes_max node ranks, also with fewer machines
    is_joinable: int  # 1: a late machine could join the last start while it trained
    vacancies: int  # this start has begun without the last so many node ranks
    node_rank: int
    generation: int = 0  # identifies this start of the job; 0 until there is a node rank
    tenure: int = 0  # if two machines have one node rank, the higher tenure keeps it
    first_step_barrier: int = 0  # NONE for a late machine that is not ready to train
    collectives: int = 0  # how many the script has called
    step: int = 0
    reached_step_barrier: int = 0
    passed_step_barrier: int = 0

    @property
    def founders(self) -> int:
        return self.nnodes - self.vacancies


_MEMBERSHIP = struct.Struct(f"<{len(Membership._fields)}Q")


def pack_strings(*strings: bytes) -> bytes:
    """Joins the strings, each with its length in front. Reader.string reads one of them back."""
    return b"".join(part for each in strings for part in (struct.pack("<I", len(each)), each))


class Reader(io.BytesIO):
    """Reads the little-endian numbers and the strings of a daemon's message."""

    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size), "little")

    def string(self) -> bytes:
        return self.read(self.number(4))


class DaemonClient:
    """The client for the socket `path`. `name` is that of this machine.

    It calls poll() during every wait, so that the agent can watch its ranks. A refusal by the
    daemon raises Stop, which ends the agent with a message, and the loss of a machine raises Lost.
    """

    def __init__(self, path: str, run_id: str, name: str, poll: Poll) -> None:
        self._path, self._name, self._poll = path, name, poll
        self._world = int(hashlib.sha256(run_id.encode(errors="replace")).hexdigest()[:16], 16)
        # A restarted daemon learns the state of the job from these three.
        self._membership = b""  # a packed Membership, as the daemon has last sent it
        self.present: tuple[int, ...] = ()  # the node ranks of the machines that are still there
        self._begin: Request | None = None  # the BEGIN request of this start, once it is made
        self.report = MachineReport()
        self.socket = socket.socket(socket.AF_UNIX)
        self.run_info = b""  # the run's settings, which the daemon gives to a late machine

    @property
    def membership(self) -> Membership:
        return Membership(*_MEMBERSHIP.unpack_from(self._membership))

    @property
    def has_begun(self) -> bool:
        """Whether the training has begun since the last `enter`."""
        return self._begin is not None

    def enter(
        self, nnodes_min: int, nnodes_max: int, node_rank: int | None, stored_step: int
    ) -> None:
        """Asks the daemon for a place in the job.

        An `nnodes_min` of 0 takes that of the other machines, and a `node_rank` of None takes any
        free one. `stored_step` is that of the checkpoint on this disk.
        """
        last = self.membership if self._membership else None
        # Free node ranks go out in the order of the ids. So each start of the same machines gives
        # them the same ranks, and they find the files that those ranks have written.
        # An id therefore has a 23-bit hash of the host and the folder above its 40 random bits.
        order = zlib.crc32(os.fsencode(f"{socket.gethostname()} {os.getcwd()}")) >> 9
        member_id = (order << 40) + secrets.randbits(40) + 1
        membership = Membership(
            world=self._world,
            id=member_id,
            connections=0,
            nnodes=nnodes_max,
            nnodes_min=nnodes_min,
            nnodes_max=nnodes_max,
            nnodes_needed=last.nnodes_needed if last else 0,
            last_generation=last.generation if last else 0,
            keeps_size=last.keeps_size if last else 0,
            is_joinable=last.is_joinable if last else 0,
            vacancies=0,
            node_rank=NONE if node_rank is None else node_rank,
        )
        self._membership = _MEMBERSHIP.pack(*membership)
        self.present = ()
        self._begin = None
        self.run_info = b""
        self.report = MachineReport(stored_step=stored_step)
        self.connect()

    def forget_job(self) -> None:
        """Makes the next `enter` that of a new machine, which never starts a job by itself."""
        self._membership = b""

    def request(self, request: Request) -> Reply:
        """Sends a request and returns its reply. It reconnects as often as necessary."""
        while True:
            try:
                reply = self._exchange(request)
                break
            except ConnectionError:
                self.connect()
        if request.op == Op.BEGIN:
            self._begin = request
        return reply

    def notify(self, request: Request) -> None:
        """Sends a last request, and does not wait for its reply."""
        with contextlib.suppress(OSError):
            self._send(request)

    def connect(self) -> None:
        """Connects to the daemon, and waits for it if it is not running."""
        began, has_logged = time.monotonic(), False
        while True:
            try:
                return self._connect_once()
            except PermissionError:
                raise Stop(f"this user may not use {self._path}: see --attach-group") from None
            except (ConnectionError, FileNotFoundError):
                waited = time.monotonic() - began
            if waited > _CONNECT_SECONDS_MAX:
                raise Stop(f"no daemon listens at {self._path}: start it, or correct --socket")
            if waited > _QUIET_SECONDS and not has_logged:
                has_logged = True
                say(f"this machine waits for the daemon at {self._path}")
            self._poll([])

    def _connect_once(self) -> None:
        """Opens a new connection, and tells the daemon this machine's state."""
        self.socket.close()
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(self._path)
        counted = self.membership._replace(connections=self.membership.connections + 1)
        self._membership = _MEMBERSHIP.pack(*counted)
        self._exchange(Request(Op.ENTER, Key(), value=self._name.encode(errors="replace")))
        # A restarted daemon must also learn that the training has begun.
        if self._begin is not None:
            self._exchange(self._begin)

    def _send(self, request: Request) -> None:
        numbers = request.step, request.source, request.step_us, request.timeout_ms
        of_script = request.saved_step, request.has_moved_data, request.restarts
        of_loop = request.keeps_going, request.needs_all, request.deals, *request.work
        rest = *of_script, *of_loop, *vars(self.report).values()
        options = struct.pack("<25Q", request.op, *request.key, *numbers, *rest)
        present = struct.pack(f"<Q{len(self.present)}I", len(self.present), *self.present)
        payload = options + self._membership + present + pack_strings(request.value)
        header = _HEADER.pack(_MAGIC, _VERSION, _REQUEST, len(payload), 0)
        self.socket.sendall(header + payload)

    def _exchange(self, request: Request) -> Reply:
        """Sends one request and returns its reply. Notices that come in between are printed."""
        self._send(request)
        while True:
            reader = self._receive()
            kind, key = reader.number(8), Key(*struct.unpack("<3Q", reader.read(24)))
            # Each reply updates our copy of the state. Its text is a notice, the reason for a
            # refusal, or the run's settings for a late machine.
            self._membership = reader.read(_MEMBERSHIP.size)
            self.present = tuple(reader.number(4) for _ in range(reader.number(8)))
            text = reader.string()
            if kind in (_REFUSED, _NO_PLACE):
                # The exit code JOB_IS_OVER tells a supervisor not to start this machine again.
                raise Stop(text.decode(errors="replace"), JOB_IS_OVER if kind == _NO_PLACE else 1)
            if kind == _NOTICE:
                say(text.decode(errors="replace"))
                continue
            count = reader.number(8)
            values = {reader.number(4): reader.string() for _ in range(count)}  # by node rank
            may_restart, recovery = bool(reader.number(1)), reader.number(8)
            if kind == _LOST:
                raise Lost(text.decode(errors="replace"), recovery)
            self.run_info = text or self.run_info
            backup = BackupOrder(reader.number(8), reader.number(8))
            is_interrupt, machines = kind == _INTERRUPT, reader.string()
            return Reply(is_interrupt, key, self.present, values, may_restart, backup, machines)

    def _receive(self) -> Reader:
        """Returns the next reply's payload. Raises Stop if the daemon rejects the connection."""
        _, _, kind, size, _ = _HEADER.unpack(self._read(_HEADER.size))
        reader = Reader(self._read(size))
        if kind == _REPLY:
            return reader
        reader.number(4)  # any other message is a rejection, with a code and a reason
        reason = reader.string().decode(errors="replace")
        raise Stop(f"the daemon at {self._path} refuses this machine: {reason}")

    def _read(self, size: int) -> bytearray:
        """Reads exactly `size` bytes, and keeps calling poll() meanwhile."""
        rest = memoryview(data := bytearray(size))
        while rest:
            if self._poll([self.socket]):
                if not (count := self.socket.recv_into(rest)):
                    raise ConnectionError
                rest = rest[count:]
        return data
