"""The launcher process behind weightmesh.launch(), for the kernel of a notebook.

It runs the daemon and joins the job like `weightmesh run`, but starts no trainer: its parent, the
kernel, is the trainer. _notebook.py is the other side of this protocol:

- Each byte on standard input is a request, and the end of the input stops the launch.
- An output line that begins with READY has the environment variables for the kernel.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys

from .._notebook import AGAIN, FINISH, LINE_VARIABLE, READY, STOP
from .._version import VERSION
from . import command_line, job_token
from .folder import PrivateFolder
from .launch import Launch
from .main import exit_code_of
from .messages import JOB_IS_OVER, say
from .node import Node
from .programs import Programs
from .signals import Signals
from .trainer_monitor import describe_wait

_WATCH_SECONDS = 0.25  # between two checks of the daemon; a request wakes us at once


class _KernelLaunch(Launch):
    def _train(self, node: Node, replicas: int, signals: Signals) -> int:
        """Keeps the daemon running, and serves the kernel's requests until it leaves."""
        job, failure = self._job, ""
        variables = {**self._variables(node, replicas), "WEIGHTMESH_REPLICA_PREFIX": self._machine}
        say(json.dumps(variables), speaker=READY)
        while STOP not in (received := signals.wait(_WATCH_SECONDS)):
            job.poll()
            if FINISH in received or (
                AGAIN in received and (job.is_ending or job.flag("is_stopped"))
            ):
                job.update(trainers=0, trainers_finished=1)
                return JOB_IS_OVER
            if AGAIN in received:
                say(self._join_line(node) if self._is_first else "still in the job")
                say(json.dumps(variables), speaker=READY)
            if job.awaited_failure != failure and (failure := job.awaited_failure):
                say(describe_wait(failure))
            node.show_warnings()
            node.watch()
        return 0


def _read(line: str) -> command_line.Request:
    """Parses the argument of launch(), which may be a whole `weightmesh run` command."""
    words = shlex.split(re.sub(r"^[\s!]*weightmesh\s+run\s", "", line))
    if words and re.match(r"\w*@", words[0]):
        words.insert(0, "--join")
    options = command_line.parse(["run", *words], VERSION)
    if options.ddp:
        raise ValueError("a notebook cannot be a rank of a --ddp job: run the script in a terminal")
    if options.join is None and (options.replicas is None or options.local > 1):
        raise ValueError(
            "a notebook is one replica: give the line that the first machine has printed, or "
            '"--replicas N" to begin a job'
        )
    options.local = 1
    if options.module is None:
        options.command = options.command or ["train.py"]  # for the line that it prints
    # A kernel that runs under Slurm is no task of the job.
    token = {job_token.VARIABLE: os.environ.pop(job_token.VARIABLE, "")}
    return command_line.make_request(options, token)


def _run() -> int:
    request = _read(os.environ.pop(LINE_VARIABLE))
    folder = PrivateFolder()
    try:
        return _KernelLaunch(request, Programs.find(), folder.path).run(Signals(0))
    finally:
        folder.remove()


if __name__ == "__main__":
    sys.exit(exit_code_of(_run))
