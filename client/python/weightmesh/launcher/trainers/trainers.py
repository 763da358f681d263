"""Starts, restarts and signals the *trainers*: the processes that run the user's command.

`weightmesh run --local N` has N of them. Under --ddp each trainer is an *agent*, which starts the
script's ranks as torchrun would. A trainer has *entered a run* once its script has connected to the
daemon and joined the training. trainer_monitor.py decides when to call the methods here.

The constructor starts all trainers, and `poll` is then called a few times a second until `running`
is empty. `reporter.entered_at` tells when a trainer last entered a run. The exit code JOB_IS_OVER
means that the job has ended or was stopped, so a restart would be pointless.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
import shutil
import signal
import subprocess
import sys
import time
from typing import Callable
from collections.abc import Collection, Mapping, Sequence

from ..._base.children import ends_with_parent, started_at
from ..._base.messages import JOB_IS_OVER, Stop, describe_end, say
from ..arguments.request import Request
from ..host import torchrun
from ..host.environments import trainer_environments
from ..host.signals import WARNING
from .console import Console
from .reporter import Reporter

# These go to the trainer alone instead of its process group, as `kill` would send them. Its data
# loader workers then stay alive while it saves a checkpoint.
_NOT_FOR_GROUPS = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2
# Trainers that end in the same way within this time get one line.
_TOGETHER_SECONDS = 1.0


def resolve_command(command: Sequence[str]) -> list[str]:
    """The command to execute. A script or module runs in our own Python, which has this package.

    Raises Stop with a shell's exit code: 126 if the file is not executable, 127 if it is missing.
    """
    first = command[0]
    if first == "-m" or (first.endswith(".py") and os.path.isfile(first)):
        return [sys.executable, *command]
    if shutil.which(first):
        return list(command)
    if os.path.isfile(first):
        raise Stop(
            f"{first} is neither a Python script (.py) nor a program in PATH: make it executable "
            "and give its path, or name its interpreter",
            126,
        )
    raise Stop(f"there is no script or program {first}: check the name and the folder", 127)


class Trainers:
    """Starts the trainers, each in a session of its own. Only the first gets standard input.

    Trainers are numbered `k` from 0. One that fails may be restarted. With --ranks all are
    restarted together, because they form a process group.

    `common` is the environment that all get, and `machine` is the prefix of their names.
    """

    def __init__(
        self,
        request: Request,
        common: Mapping[str, str],
        machine: str,
        console: Console,
        reporter: Reporter,
    ) -> None:
        self._console = console
        self._reporter = reporter
        self._command = resolve_command(request.command)
        self.ddp = request.ddp
        self.has_torchrun = not self.ddp and torchrun.is_in(self._command)
        self._make_environments = functools.partial(
            trainer_environments, common, machine, request.local, request.ranks, request.task
        )
        self._environments = self._make_environments()
        self._ranks = request.ranks
        self._restarts_max = request.restarts_max
        self._restarts = [0] * len(self._environments)  # how often each was restarted
        self._crashes: dict[int, int] = {}  # the return code that caused each one's last restart
        self._started_at: dict[int, float] = {}  # in CLOCK_BOOTTIME, like Reporter.entered_at
        self._unlogged: dict[str, list[int]] = {}  # failed trainers, by their message
        self._log_at = 0.0  # when to print those; 0 if there are none
        self.running: dict[int, subprocess.Popen[bytes]] = {}
        self.ended: dict[int, int] = {}  # final return codes, the earliest first
        for k in range(len(self._environments)):
            self._start(k)

    def name(self, *numbers: int) -> str:
        """How messages refer to these trainers."""
        if len(self._environments) == 1:
            return "the trainer"
        return ", ".join(f"trainer {k}" for k in sorted(numbers))

    def poll(self, may_restart: Callable[[int], bool], has_trained: bool) -> None:
        """Updates `running` and `ended`, and restarts a failed trainer if may_restart(its code)."""
        # Prints the trainers' progress and checkpoints.
        self._reporter.follow(has_trained)
        for k in list(self.running):
            code = self.running[k].poll()
            if code is None:
                continue
            process = self.running.pop(k)
            text = describe_end(code)
            if self.ddp and code == JOB_IS_OVER:  # the agent has said why
                # If the job ended before a crashed trainer was back, the crash is its result.
                self.ended[k] = self._crashes.get(k, code) if self.is_waiting(k) else code
                continue
            if code != 0 and self._restarts[k] < self._restarts_max and may_restart(code):
                text += f"; restart {self._restarts[k] + 1} of {self._restarts_max}"
                self._crashes[k] = code
                self._restart(k, process)
            else:
                self.ended[k] = code
            if code != 0:
                self._log_at = self._log_at or time.monotonic() + _TOGETHER_SECONDS
                self._unlogged.setdefault(text, []).append(k)
        self._log_failures_if_due()

    def _log_failures_if_due(self) -> None:
        """Prints one line for each group of trainers that have failed in the same way."""
        may_others_fail = len(self._environments) > 1 and bool(self.running)
        if not may_others_fail or time.monotonic() > self._log_at:
            for text, numbers in self._unlogged.items():
                each = ": each" if len(numbers) > 1 else ""
                say(f"{self.name(*numbers)}{each} {text}")
            self._unlogged, self._log_at = {}, 0.0

    def is_loading(self, k: int) -> bool:
        """Whether trainer `k` has certainly not entered a run since it or its workers started."""
        pid = self.running[k].pid
        # If the command is torchrun, it may have restarted its workers since.
        began = max(map(started_at, [pid, *torchrun.workers_of(pid)]))
        return self._reporter.entered_at(self._environments[k]["WEIGHTMESH_LOCAL_REPLICA"]) < began

    def is_waiting(self, k: int) -> bool:
        """Whether trainer `k` has crashed, and has not entered a run since its restart."""
        entered = self._reporter.entered_at(self._environments[k]["WEIGHTMESH_LOCAL_REPLICA"])
        has_entered_again = self._started_at[k] < entered < math.inf  # inf: unknown
        return k in self._crashes and not has_entered_again

    def crash_code(self) -> int:
        """The exit code of a crash, if all running trainers are waiting after one. Otherwise 0."""
        if not self.running or not all(map(self.is_waiting, self.running)):
            return 0
        code = self._crashes[min(self.running)]
        return code if code >= 0 else 128 - code  # a signal N gives 128 + N

    def announce(self, event: str) -> None:
        """Lets the trainers see one of the launcher's events in _base/trainer_events.py."""
        with contextlib.suppress(OSError):
            (self._reporter.folder / event).touch()

    def send(self, number: int, only: Collection[int] | None = None) -> None:
        """Sends a signal to all running trainers, or to those in `only`."""
        if number == signal.SIGWINCH:
            self._console.follow_window()
        if number == signal.SIGTSTP:  # the kernel drops that for a process without a terminal
            number = signal.SIGSTOP
        kill = os.kill if number in _NOT_FOR_GROUPS else os.killpg
        for k, process in self.running.items():
            if only is not None and k not in only:
                continue
            # A scheduler's warning of its time limit, SIGUSR1 or SIGUSR2, would kill torchrun. So
            # it goes to torchrun's workers instead.
            workers = torchrun.workers_of(process.pid) if number in WARNING else []
            if workers:
                self.has_torchrun = True
            for pid in workers or [process.pid]:
                with contextlib.suppress(ProcessLookupError, PermissionError):
                    kill(pid, number)

    def _restart(self, k: int, failed: subprocess.Popen[bytes]) -> None:
        """Kills what is left of trainer `k`, and starts it again. With --ranks all restart."""
        others = list(self.running.values()) if self._ranks else []
        for process in (failed, *others):  # its workers may hold GPUs and the daemon's socket
            with contextlib.suppress(ProcessLookupError, PermissionError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()
        if self._ranks:
            self._environments = self._make_environments()  # with a new MASTER_PORT
            self.ended.clear()
        restarted = range(len(self._environments)) if self._ranks else [k]
        for each in restarted:
            self._restarts[each] += 1
            self._start(each)

    def _command_of(self, k: int) -> list[str]:
        """The user's command, or under --ddp the agent's, in which each trainer is one node."""
        if self.ddp is None:
            return self._command
        node_rank = None if self.ddp.node_rank is None else self.ddp.node_rank + k
        return self.ddp._replace(node_rank=node_rank).agent(self._command)

    def _start(self, k: int) -> None:
        """Starts trainer `k`, which gets SIGTERM if the launcher dies."""
        environment = {**self._environments[k], "WEIGHTMESH_RESTART_COUNT": str(self._restarts[k])}
        self._started_at[k] = time.clock_gettime(time.CLOCK_BOOTTIME)
        # torchrun must ignore a scheduler's warnings, which may reach it directly and would kill
        # it.
        prepare = ends_with_parent(signal.SIGTERM, WARNING if self.has_torchrun else ())
        with self._console.streams(k) as (output, errors):
            try:
                self.running[k] = subprocess.Popen(
                    self._command_of(k),
                    env=environment,
                    stdin=subprocess.DEVNULL if k else None,
                    stdout=output,
                    stderr=errors,
                    start_new_session=True,
                    preexec_fn=prepare,
                )
            except OSError as error:
                raise Stop(
                    f"cannot start {self._command[0]}: {error.strerror}. If it is a script, check "
                    "its first line",
                    126,
                ) from None
