"""Trainers: the processes of the user's command on this machine."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from typing import Mapping, Sequence

from .addresses import LOOPBACK, try_port
from .children import ends_with_parent
from .messages import describe_end, say

# `kill` sends these to one process. A trainer that saves a checkpoint then still has its workers.
_NOT_FOR_GROUPS = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2


class CannotStart(RuntimeError):
    """The user's command cannot start. The exit codes are those of a shell."""

    def __init__(self, text: str, exit_code: int) -> None:
        super().__init__(text)
        self.exit_code = exit_code


def resolve_command(command: Sequence[str]) -> list[str]:
    """A Python script runs in the launcher's own Python, which has the package."""
    first = command[0]
    if first.endswith(".py") and os.path.isfile(first):
        return [sys.executable, *command]
    if shutil.which(first):
        return list(command)
    if os.path.isfile(first):
        raise CannotStart(
            f"{first} is no Python script (.py) and no program in PATH: make it executable and "
            "write its folder before it, or name its interpreter",
            126,
        )
    raise CannotStart(f"there is no script or program {first}: check the name and the folder", 127)


def visible_gpus(environment: Mapping[str, str]) -> list[str]:
    """As CUDA_VISIBLE_DEVICES names them."""
    if "CUDA_VISIBLE_DEVICES" in environment:
        return [name for name in environment["CUDA_VISIBLE_DEVICES"].split(",") if name]
    devices = [name for name in os.listdir("/dev") if re.fullmatch(r"nvidia\d+", name)]
    return [str(k) for k in range(len(devices))]


def trainer_environments(
    common: Mapping[str, str], machine: str, count: int, ranks: bool
) -> list[dict[str, str]]:
    """One for each of `count` trainers. They share the cores and the GPUs.

    Frameworks take RANK and WORLD_SIZE as an order to use all-reduce, so only `ranks` sets them.
    """
    shared = dict(common)
    if count > 1:
        shared.setdefault("OMP_NUM_THREADS", str(max(1, len(os.sched_getaffinity(0)) // count)))
    if ranks:
        shared.update(WORLD_SIZE=str(count), LOCAL_WORLD_SIZE=str(count))
        shared.update(MASTER_ADDR=LOOPBACK, MASTER_PORT=str(try_port(LOOPBACK, 0)))
        shared.setdefault("GLOO_SOCKET_IFNAME", "lo")
    gpus = visible_gpus(common)
    environments = []
    for k in range(count):
        own = {**shared, "WEIGHTMESH_LOCAL_REPLICA": str(k)}
        own["WEIGHTMESH_REPLICA_PREFIX"] = f"{machine}.{k}" if count > 1 else machine
        if ranks:
            own.update(RANK=str(k), LOCAL_RANK=str(k))
        elif count > 1 and len(gpus) > 1:
            own["CUDA_VISIBLE_DEVICES"] = ",".join(gpus[k % len(gpus) :: count])
        environments.append(own)
    return environments


class Trainers:
    """Starts them, each in a session of its own. The first one gets the standard input."""

    def __init__(self, command: Sequence[str], environments: Sequence[Mapping[str, str]]) -> None:
        self.exit_code = 0  # of the first one that has failed
        self.count = len(environments)
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        for k, environment in enumerate(environments):
            try:
                self.running[k] = subprocess.Popen(
                    command,
                    env=environment,
                    stdin=subprocess.DEVNULL if k else None,
                    start_new_session=True,
                    preexec_fn=ends_with_parent(signal.SIGTERM),
                )
            except OSError as error:
                raise CannotStart(
                    f"cannot start {command[0]}: {error.strerror}. If it is a script, check its "
                    "first line",
                    126,
                ) from None

    def poll(self) -> None:
        """Updates `running` and `exit_code`."""
        for k, process in list(self.running.items()):
            code = process.poll()
            if code is None:
                continue
            del self.running[k]
            if code != 0:
                say(f"{f'trainer {k}' if self.count > 1 else 'the trainer'} {describe_end(code)}")
                self.exit_code = self.exit_code or (code if code > 0 else 128 - code)

    def send(self, number: int) -> None:
        # The kernel drops SIGTSTP for a process without a terminal.
        number = signal.SIGSTOP if number == signal.SIGTSTP else number
        for process in self.running.values():
            with contextlib.suppress(ProcessLookupError, PermissionError):
                (os.kill if number in _NOT_FOR_GROUPS else os.killpg)(process.pid, number)
