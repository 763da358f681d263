"""Seat: the agent's connection to its daemon, as proto/collective.h describes it."""

from __future__ import annotations

import enum
import hashlib
import io
import secrets
import socket
import struct
import time
from typing import Any, Callable, NamedTuple

from ..launcher.messages import JOB_IS_OVER, Stop, say

NONE = 2**64 - 1
_HEADER = struct.Struct("<IHHIHH")
_MAGIC, _VERSION, _REQUEST, _ANSWER = 0x31414D57, 4, 19, 20
_GO, _SUMMONS, _NOTICE, _REFUSED, _NO_PLACE = range(5)
_DAEMON_SECONDS_MAX = 600
_QUIET_SECONDS = 5
_PAUSE_SECONDS = 0.1

MEETING, SCRIPT, WELCOME = range(3)


class Ask(enum.IntEnum):
    ENTER, BEGIN, GATE, GATHER, PEEK, JOIN, FINISH = range(7)
    # The agent answers these itself. A rank wants a meeting; is about to wait for the other ranks
    # of its machine; gathers among them.
    LOOK, SYNC, AT_HOME = range(100, 103)


class Key(NamedTuple):
    collectives: int = 0
    purpose: int = SCRIPT
    step: int = 0


class Request(NamedTuple):
    ask: Ask
    key: Key = Key()
    step: int = 0
    source: int = NONE
    step_us: int = 0
    patience_ms: int = 0
    value: bytes = b""


class Answer(NamedTuple):
    is_summons: bool = False
    key: Key = Key()
    present: tuple[int, ...] = ()  # empty if the agent has answered
    values: dict[int, bytes] = {}


class _Place(NamedTuple):
    """Its first fields."""

    world: int
    id: int
    connections: int
    machines: int
    ranks: int
    seat: int
    generation: int = 0
    tenure: int = 0
    first_gate: int = 0


_PLACE = struct.Struct(f"<{len(_Place._fields)}Q")


def join_texts(*texts: bytes) -> bytes:
    return b"".join(part for text in texts for part in (struct.pack("<I", len(text)), text))


class Reader(io.BytesIO):
    def number(self, size: int) -> int:
        return int.from_bytes(self.read(size), "little")

    def text(self) -> bytes:
        return self.read(self.number(4))


class Seat:
    """Outlives the daemon's process. wait(sockets, seconds) returns those that can be read, and may
    raise. `ranks` 0 takes the others' number. A refusal raises Stop."""

    def __init__(
        self, path: str, run_id: str, name: str, wait: Callable[[list[Any], float], list[Any]]
    ) -> None:
        self._path, self._name, self._wait = path, name, wait
        self._world = int(hashlib.sha256(run_id.encode(errors="replace")).hexdigest()[:16], 16)
        self._place = b""
        self._present: tuple[int, ...] = ()
        self._begin: Request | None = None
        self.socket = socket.socket(socket.AF_UNIX)
        self.memo = b""  # for a late machine

    @property
    def place(self) -> _Place:
        return _Place(*_PLACE.unpack_from(self._place))

    def enter(self, machines: int, ranks: int, wish: int | None) -> None:
        seat = NONE if wish is None else wish
        place = _Place(self._world, secrets.randbits(63) + 1, 0, machines, ranks, seat)
        self._place = _PLACE.pack(*place)
        self.connect()

    def ask(self, request: Request) -> Answer:
        if request.ask == Ask.BEGIN:
            self._begin = request
        while True:
            try:
                return self._exchange(request)
            except ConnectionError:
                self.connect()

    def connect(self) -> None:
        began, has_told = time.monotonic(), False
        while True:
            try:
                return self._connect_once()
            except PermissionError:
                raise Stop(f"this user may not use {self._path}: see --attach-group") from None
            except (ConnectionError, FileNotFoundError):
                waited = time.monotonic() - began
            if waited > _DAEMON_SECONDS_MAX:
                raise Stop(f"no daemon listens at {self._path}: start it, or correct --socket")
            if waited > _QUIET_SECONDS and not has_told:
                has_told = True
                say(f"this machine waits for the daemon at {self._path}")
            self._wait([], _PAUSE_SECONDS)

    def _connect_once(self) -> None:
        self.socket.close()
        self.socket = socket.socket(socket.AF_UNIX)
        self.socket.connect(self._path)
        place = self.place._replace(connections=self.place.connections + 1)
        self._place = _PLACE.pack(*place) + self._place[_PLACE.size :]
        self._exchange(Request(Ask.ENTER, value=self._name.encode(errors="replace")))
        if self._begin is not None:
            self._exchange(self._begin)

    def _exchange(self, request: Request) -> Answer:
        terms = struct.pack("<8Q", request.ask, *request.key, *request[2:-1])
        present = struct.pack(f"<Q{len(self._present)}I", len(self._present), *self._present)
        payload = join_texts(terms, self._place) + present + join_texts(request.value)
        header = _HEADER.pack(_MAGIC, _VERSION, _REQUEST, len(payload), _VERSION, 0)
        self.socket.sendall(header + payload)
        while True:
            reader = self._receive()
            reply, key = reader.number(8), Key(*struct.unpack_from("<3Q", reader.text()))
            self._place = reader.text()
            self._present = tuple(reader.number(4) for _ in range(reader.number(8)))
            text = reader.text()
            if reply >= _REFUSED:
                raise Stop(text.decode(errors="replace"), JOB_IS_OVER if reply == _NO_PLACE else 1)
            if reply != _NOTICE:
                self.memo = text or self.memo
                values = {reader.number(4): reader.text() for _ in range(reader.number(8))}
                return Answer(reply == _SUMMONS, key, self._present, values)
            say(text.decode(errors="replace"))

    def _receive(self) -> Reader:
        _, _, kind, size, _, _ = _HEADER.unpack(self._read(_HEADER.size))
        reader = Reader(self._read(size))
        if kind == _ANSWER:
            return reader
        reader.number(4)  # the code of an AttachReply
        reason = reader.text().decode(errors="replace")
        if f"the type {_REQUEST}" in reason:
            reason = "its release is too old for --ddp. Update the daemons"
        raise Stop(f"the daemon at {self._path} refuses this machine: {reason}")

    def _read(self, size: int) -> bytearray:
        rest = memoryview(data := bytearray(size))
        while rest:
            if self._wait([self.socket], _PAUSE_SECONDS):
                if not (count := self.socket.recv_into(rest)):
                    raise ConnectionError
                rest = rest[count:]
        return data
