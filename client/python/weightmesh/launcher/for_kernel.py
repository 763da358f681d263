"""The launcher process behind weightmesh.launch(), for the kernel of a notebook.

It runs the daemon and joins the training job like `weightmesh run`, but starts no script: its
parent, the kernel, does the training. launcher/notebook.py is the other side of this protocol:

- Each byte on standard input is a request. They are read like the signals that `weightmesh run`
  gets on a pipe, so the end of the input counts as STOP.
- STOP ends this process. FINISH does too, but tells the job that this machine's training is done.
- AGAIN means that the kernel has called launch() again, and wants the answer repeated.
- The answer is an output line that begins with READY, and has the kernel's environment variables.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import sys

from .._base.messages import JOB_IS_OVER, say
from .._base.version import VERSION
from . import join_command
from .announcements import join_line
from .arguments import command_line, job_token
from .arguments.request import Request, make_request
from .host.exit_codes import exit_code_of
from .host.folder import PrivateFolder
from .host.programs import Programs
from .host.signals import Signals
from .launch import Launch
from .member import Joined
from .notebook import AGAIN, FINISH, LINE_VARIABLE, READY, STOP
from .trainer_monitor import describe_wait

_WATCH_SECONDS = 0.25  # between two checks of the daemon; a request wakes us at once


class _KernelLaunch(Launch):
    """A Launch that waits for the kernel's requests in place of running trainers."""

    def train(self, joined: Joined, signals: Signals) -> int:
        """Keeps the daemon running, and serves the kernel's requests until it leaves."""
        request, member = self.request, self.member
        job, node = member.job, joined.node
        reported_failure = ""  # the last failure of another machine that was printed
        variables = {**member.variables(joined), "WEIGHTMESH_REPLICA_PREFIX": member.replica_prefix}
        # The line may have set these. The request's own values come last, and so win.
        of_line = {name: os.environ[name] for name in join_command.VARIABLES if name in os.environ}
        variables = {**of_line, **variables}
        say(json.dumps(variables), speaker=READY)
        while STOP not in (received := signals.wait(_WATCH_SECONDS)):
            job.poll()
            if job.has_trained:
                member.end_marker.unwatch()
            elif member.end_marker.has_appeared:
                raise member.end_marker.error()
            is_too_late = AGAIN in received and (job.is_ending or job.flag("is_stopped"))
            if FINISH in received or is_too_late:
                job.update(trainers=0, trainers_finished=1)
                return JOB_IS_OVER
            if AGAIN in received:
                say(join_line(request, member, node) if request.is_first else "still in the job")
                say(json.dumps(variables), speaker=READY)
            if job.awaited_failure != reported_failure:
                reported_failure = job.awaited_failure
                if reported_failure:
                    say(describe_wait(reported_failure))
            node.show_warnings()
            node.watch()
        return 0


def _read(line: str) -> Request:
    """Parses the argument of launch(), which may be a whole `weightmesh run` command."""
    words = shlex.split(re.sub(r"^[\s!]*", "", line))
    while words and words[0].partition("=")[0] in (job_token.VARIABLE, *join_command.VARIABLES):
        name, _, value = words.pop(0).partition("=")
        os.environ[name] = value
    if words[:2] == ["weightmesh", "run"]:
        del words[:2]
    if words and re.match(r"\w*@", words[0]):  # a bare TOKEN@HOST:PORT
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
    # Pass on only the token's variable, because a kernel under Slurm is not a task of this job.
    environment = {job_token.VARIABLE: os.environ.pop(job_token.VARIABLE, "")}
    return make_request(options, environment)


def _run() -> int:
    request = _read(os.environ.pop(LINE_VARIABLE))
    folder = PrivateFolder()
    try:
        requests = Signals(0)  # reads standard input
        return _KernelLaunch(request, Programs.find(), folder.path).run(requests)
    finally:
        folder.remove()


if __name__ == "__main__":
    sys.exit(exit_code_of(_run))
