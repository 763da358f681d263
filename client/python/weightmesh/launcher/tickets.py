"""Tickets: how the tasks of one srun find each other, also if each runs several launches in turn.

For each new job, task 0 writes a ticket for each other task into a folder that all nodes share. A
launch takes its task's oldest ticket, so the nth launches of all tasks meet. It keeps the ticket on
its node while it runs, and after a failure. The same command, started again, then comes back.
The shared file stays until the task has met the job, so task 0 can still tell it of a failure.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
import time
from pathlib import Path
from typing import NamedTuple, Sequence

from .addresses import CONTROL_PORT, Address, parse_address
from .job_token import Token
from .messages import Stop
from .slurm import SlurmTask

VARIABLE = "WEIGHTMESH_SHARED_FOLDER"
_PAUSE_SECONDS = 0.1
_CURE = f"set {VARIABLE} to a folder that all nodes share, and in which you can write"
_ENDED = "ended: "  # instead of a ticket


class Ticket(NamedTuple):
    token: Token
    address: Address  # of task 0

    @classmethod
    def parse(cls, line: str, origin: Path) -> Ticket:
        token, _, address = line.strip().partition("@")
        return cls(Token(token, str(origin)), parse_address(address, CONTROL_PORT))

    def line(self) -> str:
        return f"{self.token.digits}@{self.address}\n"


def _write(path: Path, text: str) -> None:
    """Only the user can read the file."""
    path.unlink(missing_ok=True)
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
        file.write(text)


def _read(path: Path) -> str:
    """The file's line; empty if it is not whole yet, or of another user."""
    with contextlib.suppress(OSError), path.open(errors="replace") as file:
        line = file.readline()
        if os.fstat(file.fileno()).st_uid == os.getuid() and line.endswith("\n"):
            return line
    return ""


class Tickets:
    def __init__(self, task: SlurmTask, command: Sequence[str]) -> None:
        self._task = task
        self._folder = Path(os.environ.get(VARIABLE) or os.path.expanduser("~")).absolute()
        self._prefix = f".weightmesh-job.{task.step}.task-"
        self._given: dict[int, Path] = {}
        self._taken: Path | None = None
        own = hashlib.sha256(repr((os.getuid(), list(command))).encode()).hexdigest()[:16]
        self.kept = Path(tempfile.gettempdir(), f"weightmesh-job.{task.step}.{task.number}.{own}")

    def of_earlier_launch(self) -> Ticket | None:
        line = _read(self.kept)
        return Ticket.parse(line, self.kept) if line else None

    # --- task 0 ---

    def give(self, ticket: Ticket) -> None:
        is_new = self.of_earlier_launch() is None
        _write(self.kept, ticket.line())
        for number in range(1, self._task.count) if is_new else ():
            path = self._given[number] = self._folder / f"{self._prefix}{number}.{time.time_ns()}"
            try:
                _write(path, ticket.line())
            except OSError as error:
                raise Stop(f"cannot write {path}: {error.strerror}; {_CURE}") from None

    def untaken(self) -> list[int]:
        """The tasks that have not come."""
        return [number for number, path in self._given.items() if path.exists()]

    def withdraw(self, reason: str) -> None:
        """Tasks that have not come yet find `reason` instead, or nothing if it is empty."""
        for path in self._given.values():
            with contextlib.suppress(OSError):
                if not reason:
                    path.unlink()
                    continue
                with open(os.open(path, os.O_WRONLY | os.O_TRUNC), "w") as file:
                    print(_ENDED + " ".join(reason.split()), file=file)

    # --- the others ---

    def take(self, seconds: int) -> Ticket:
        end = time.monotonic() + seconds
        while True:
            # Listing the folder also makes NFS forget that a file was missing.
            for path in sorted(self._folder.glob(f"{self._prefix}{self._task.number}.*"))[:1]:
                if line := _read(path):
                    self._taken = path
                    self.heed_withdrawal()
                    _write(self.kept, line)
            if ticket := self.of_earlier_launch():
                return ticket
            if time.monotonic() > end:
                raise Stop(
                    f"after {seconds} s there is no file from task 0 in {self._folder}. If that "
                    f"task has not failed, {_CURE}"
                )
            time.sleep(_PAUSE_SECONDS)

    def heed_withdrawal(self) -> None:
        """Raises Stop if task 0 has ended before this task has met it."""
        line = _read(self._taken) if self._taken else ""
        if line.startswith(_ENDED):
            raise Stop(f"the job has ended: {line[len(_ENDED) :].strip()}")

    def hand_in(self) -> None:
        """This launch has met the job, or gives up."""
        if self._taken:
            self._taken.unlink(missing_ok=True)
        self._taken = None
