"""Link: a rank's connection to its agent, and its position in the job."""

from __future__ import annotations

import os
import socket
import time
from multiprocessing.connection import Connection
from typing import Callable

from .hub import FOLDER_VARIABLE, Briefing, address_in
from .passes import Passes
from .seat import MEETING, NONE, Answer, Ask, Key, Reader, Request

_SERVE_SECONDS = 0.25


class Link:
    """attend(key) takes part in the gather of a summons. serve() runs during a long wait."""

    def __init__(
        self, passes: Passes, attend: Callable[[Key], None], serve: Callable[[], None]
    ) -> None:
        self.passes, self._attend, self._serve = passes, attend, serve
        self.folder = os.environ.pop(FOLDER_VARIABLE)  # the script's children are no ranks
        self.local_rank = int(os.environ["LOCAL_RANK"])
        with socket.socket(socket.AF_UNIX) as plain, address_in(self.folder) as address:
            plain.setblocking(True)
            plain.connect(address)
            self._connection = Connection(plain.detach())
        self._connection.send(self.local_rank)
        briefing: Briefing = self._connection.recv()
        self.plan, self.seat, self.machines, self.ranks, self.generation, self.memo = briefing
        self.rank, self.size = self.seat * self.ranks + self.local_rank, self.machines * self.ranks
        self.present = tuple(range(self.machines))
        self.collectives = self.runs = 0  # so far
        self.patience_ms = 0
        self.waited_seconds = 0.0  # for other machines, until the owner resets it
        self.is_away = bool(self.memo)  # a late machine, until it is at the others' step
        self.is_waiting = False  # and for good if an exception has ended a wait

    @property
    def is_lowest(self) -> bool:
        return self.rank == self.present[0] * self.ranks

    def absent_ranks(self) -> list[int]:
        seats = set(range(self.machines)).difference(self.present)
        return [seat * self.ranks + k for seat in seats for k in range(self.ranks)]

    def ask_once(
        self, ask: Ask, key: Key | None = None, value: bytes = b"", source: int = NONE
    ) -> Answer:
        if self.is_waiting:
            raise RuntimeError("a signal or another thread has interrupted the last collective")
        step, step_us = self.passes.step, int(1e6 * self.passes.step_seconds)
        key = key or Key(self.collectives, MEETING, step)
        self.is_waiting, began = True, time.monotonic()
        try:
            self._connection.send(Request(ask, key, step, source, step_us, self.patience_ms, value))
            while ask != Ask.PEEK and not self._connection.poll(_SERVE_SECONDS):
                self._serve()  # a peek comes from within a call of the Mesh
            answer: Answer = self._connection.recv()
        except (EOFError, ConnectionError):
            raise SystemExit(1) from None  # the agent says why
        self.is_waiting = False
        self.waited_seconds += (time.monotonic() - began) * (ask != Ask.PEEK)
        self.present = answer.present or self.present
        return answer

    def ask(
        self, ask: Ask, key: Key | None = None, value: bytes = b"", source: int = NONE
    ) -> Answer:
        while (answer := self.ask_once(ask, key, value, source)).is_summons:
            self._attend(answer.key)
        return answer

    def by_rank(self, answer: Answer) -> dict[int, bytes]:
        readers = {seat * self.ranks: Reader(value) for seat, value in answer.values.items()}
        return {
            first + k: each.text() for first, each in readers.items() for k in range(self.ranks)
        }
