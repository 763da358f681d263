"""SlurmTask: the tasks of one srun find each other by a file in a folder that they share."""

from __future__ import annotations

import contextlib
import dataclasses
import os
import time
from pathlib import Path
from typing import Mapping
from urllib.parse import quote

from .addresses import CONTROL_PORT, Address, parse_address
from .job_token import Token

VARIABLE = "WEIGHTMESH_SHARED_FOLDER"
_NAME_PARTS = "SLURM_CLUSTER_NAME", "SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT"
_PAUSE_SECONDS = 0.1
_CURE = f"set {VARIABLE} to a folder that all nodes share, and in which you can write"


@dataclasses.dataclass(frozen=True)
class SlurmTask:
    """Task 0 writes TOKEN@HOST:PORT into `file`, which only the user can read."""

    number: int
    count: int
    file: Path

    @classmethod
    def find(cls, environment: Mapping[str, str]) -> SlurmTask | None:
        """None unless srun has started several tasks. A batch script itself is no such task."""
        count = environment.get("SLURM_STEP_NUM_TASKS", "")
        number = environment.get("SLURM_PROCID", "")
        if not count.isdecimal() or not number.isdecimal() or int(count) < 2:
            return None
        name = ".".join(quote(environment.get(part, "0"), safe="") for part in _NAME_PARTS)
        folder = environment.get(VARIABLE) or os.path.expanduser("~")
        return cls(int(number), int(count), Path(folder, f".weightmesh-job.{name}").absolute())

    def invite(self, token: Token, address: Address) -> None:
        try:
            self.withdraw()
            with open(os.open(self.file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as file:
                print(f"{token.digits}@{address}", file=file)
        except OSError as error:
            raise RuntimeError(f"cannot write {self.file}: {error.strerror}; {_CURE}") from None

    def await_invitation(self, seconds: int) -> tuple[Token, Address]:
        end = time.monotonic() + seconds
        while not (line := self._read()).endswith("\n"):
            if time.monotonic() > end:
                raise RuntimeError(
                    f"after {seconds} s there is no file {self.file} from task 0. If that task has "
                    f"not failed, {_CURE}"
                )
            time.sleep(_PAUSE_SECONDS)
        token, _, address = line.strip().partition("@")
        return Token(token, str(self.file)), parse_address(address, CONTROL_PORT)

    def withdraw(self) -> None:
        if self.number == 0:
            with contextlib.suppress(OSError):
                self.file.unlink()

    def _read(self) -> str:
        try:
            # NFS remembers that a file is missing, until the folder is opened again.
            os.close(os.open(self.file.parent, os.O_RDONLY))
            with self.file.open(errors="replace") as file:
                if os.fstat(file.fileno()).st_uid != os.getuid():
                    raise RuntimeError(f"{self.file} belongs to another user; {_CURE} alone")
                return file.readline()
        except OSError:
            return ""
