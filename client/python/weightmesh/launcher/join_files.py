"""Lets the tasks of one Slurm `srun` find each other through files in a shared folder.

Each task is one *launch*, a `weightmesh run`. To train together as a *job*, they all need task 0's
address and the job's secret *token*, which Slurm cannot pass on. So task 0 generates the token, and
writes one file for each other task. A batch script may run several launches in a row. Each takes
its task's oldest file, so the nth launches of all tasks form one job. A file has one of three
states:

- Pending: it holds TOKEN@HOST:PORT. Its task has not joined yet.
- Withdrawn: it holds the reason why task 0 has ended. Its task fails with that reason.
- Removed: its task has joined or given up, or a signal has stopped task 0.

Each launch also keeps a copy on its own node while it runs, and after a failure. So the same
command, started again, returns to its job.

Task 0 calls `publish`, polls `pending`, and calls `withdraw` at its end. The other tasks call
`take`, poll `raise_if_withdrawn` while they connect, and then call `acknowledge`.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
import tempfile
import time
from pathlib import Path
from typing import NamedTuple
from collections.abc import Sequence

from .._base.messages import Stop
from .arguments.job_token import Token
from .host.addresses import CONTROL_PORT, Address, parse_address
from .host.slurm import SlurmTask
from .host.small_files import read_private, write_private

VARIABLE = "WEIGHTMESH_SHARED_FOLDER"
_PAUSE_SECONDS = 0.1  # between two listings of the shared folder
_FIX = f"set {VARIABLE} to a folder that all nodes share, and in which you can write"
_ENDED = "ended: "  # begins a withdrawn file


class JoinTarget(NamedTuple):
    """What a task needs in order to join."""

    token: Token
    address: Address  # of task 0

    @classmethod
    def parse(cls, line: str, origin: Path) -> JoinTarget:
        token, _, address = line.strip().partition("@")
        return cls(Token(token, str(origin)), parse_address(address, CONTROL_PORT))

    def line(self) -> str:
        return f"{self.token.digits}@{self.address}\n"


def _is_own(path: Path) -> bool:
    with contextlib.suppress(OSError):
        return path.lstat().st_uid == os.getuid()
    return False


class JoinFiles:
    """The files of one task. `kept` is the path of its local copy."""

    def __init__(self, task: SlurmTask, command: Sequence[str]) -> None:
        self._task = task
        self._folder = Path(os.environ.get(VARIABLE) or os.path.expanduser("~")).absolute()
        # `task.step` identifies this srun, so that the files of other ones do not match.
        self._prefix = f".weightmesh-job.{task.step}.task-"  # the task's number and a time follow
        self._published: dict[int, Path] = {}  # on task 0: the file for each other task
        self._taken: Path | None = None  # on the others: the file that `take` has read
        digest = hashlib.sha256(repr((os.getuid(), list(command))).encode()).hexdigest()[:16]
        name = f"weightmesh-job.{task.step}.{task.number}.{digest}"
        self.kept = Path(tempfile.gettempdir(), name)

    def of_earlier_launch(self) -> JoinTarget | None:
        """The job of an earlier launch of this command that has failed here, if any."""
        line = read_private(self.kept)
        return JoinTarget.parse(line, self.kept) if line else None

    # --- Called on task 0 ---

    def publish(self, target: JoinTarget) -> None:
        """Writes a file for each other task, unless this launch returns to an earlier job."""
        is_new = self.of_earlier_launch() is None
        write_private(self.kept, target.line())
        if not is_new:
            return
        for number in range(1, self._task.count):
            path = self._folder / f"{self._prefix}{number}.{time.time_ns()}"
            self._published[number] = path
            try:
                write_private(path, target.line())
            except OSError as error:
                raise Stop(f"cannot write {path}: {error.strerror}; {_FIX}") from None

    def pending(self) -> list[int]:
        """The numbers of the tasks that have not joined yet."""
        return [number for number, path in self._published.items() if path.exists()]

    def withdraw(self, reason: str) -> None:
        """Tells the pending tasks why the job has ended. An empty `reason` removes their files."""
        for path in self._published.values():
            with contextlib.suppress(OSError):
                if not reason:
                    path.unlink()
                    continue
                # Once a task has removed its file, another user can put something in its place.
                if read_private(path):
                    flags = os.O_WRONLY | os.O_TRUNC | os.O_NOFOLLOW
                    with open(os.open(path, flags), "w") as file:
                        print(_ENDED + " ".join(reason.split()), file=file)

    # --- Called on the other tasks ---

    def take(self, seconds: int) -> JoinTarget:
        """Waits for this task's file, and raises Stop if it does not appear within `seconds`."""
        end = time.monotonic() + seconds
        while True:
            # Listing the folder also makes NFS forget that a file was missing.
            paths = self._folder.glob(f"{self._prefix}{self._task.number}.*")
            oldest = min(filter(_is_own, paths), default=None)
            if oldest is not None and (line := read_private(oldest)):
                self._taken = oldest
                self.raise_if_withdrawn()
                write_private(self.kept, line)
            # The local copy is now the one just written, or that of an earlier launch, or missing.
            if target := self.of_earlier_launch():
                return target
            if time.monotonic() > end:
                raise Stop(
                    f"after {seconds} s there is no file from task 0 in {self._folder}. If that "
                    f"task has not failed, {_FIX}"
                )
            time.sleep(_PAUSE_SECONDS)

    def raise_if_withdrawn(self) -> None:
        """Raises Stop if task 0 has ended before this task has reached it."""
        line = read_private(self._taken) if self._taken else ""
        if line.startswith(_ENDED):
            raise Stop(f"the job has ended: {line[len(_ENDED) :].strip()}")

    def acknowledge(self) -> None:
        """Removes the shared file. Call it when this launch has found the job, or gives up."""
        if self._taken:
            self._taken.unlink(missing_ok=True)
        self._taken = None
