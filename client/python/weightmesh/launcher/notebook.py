"""weightmesh.launch(): `weightmesh run` for a process that already runs, such as a notebook.

`weightmesh run` starts a daemon, joins the training *job* on the other machines, and then starts
the script. A notebook's kernel is already running, so this module starts launcher/for_kernel.py as
a child, which does the first two. The child then prints the environment variables that a script
would get, and this process sets them, so that its next Mesh connects to that daemon. Requests to
the child are single bytes on its standard input.
"""

from __future__ import annotations

import contextlib
import json
import os
import queue
import signal
import subprocess
import sys
import threading

from .._mesh.replicas import leave_daemon

# The protocol between this process and launcher/for_kernel.py.
# Carries the argument of launch(). It may have the job's secret, and command lines are public.
LINE_VARIABLE = "WEIGHTMESH_LINE"
# The requests: leave the job, finish it, and print the variables again. They are the numbers of
# signals, because the child reads them with the launcher's code for forwarded signals.
STOP, FINISH, AGAIN = signal.SIGTERM, signal.SIGUSR1, signal.SIGUSR2
READY = "weightmesh-ready"  # begins the line with the variables, as JSON
_WRONG_USAGE = 2  # the launcher's exit code for bad options

_current: Job | None = None  # the result of the last `launch`


class Job:
    """This process's part in a job, as `launch` returns it. Its states are:

    - Waiting: a cell waits for READY, and prints the launcher's output from `_answers`.
    - Entered: the job's variables are set. A second `launch` goes through waiting again.
    - Left: `_pipe` is closed, and the variables are as before. This state is final.
    """

    def __init__(self, line: str) -> None:
        self._line = line
        self._replaced: dict[str, str | None] = {}  # the variables before the launch
        self._socket = b""  # the path of the daemon's socket, which identifies this job's meshes
        self._answers: queue.SimpleQueue[str] = queue.SimpleQueue()  # lines; "" ends them
        self._is_waiting = True
        self._last_line = ""  # if the child fails, this is its error
        path = os.pathsep.join(map(str, sys.path))
        reader, writer = os.pipe()
        self._pipe = os.fdopen(writer, "wb", buffering=0)
        with os.fdopen(reader) as far_end:
            self._process = subprocess.Popen(
                [sys.executable, "-m", "weightmesh.launcher.for_kernel"],
                env={**os.environ, LINE_VARIABLE: line, "PYTHONPATH": path},
                stdin=far_end,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                start_new_session=True,  # the stop button signals the kernel's whole group
            )
        threading.Thread(target=self._listen, daemon=True).start()

    def __repr__(self) -> str:
        return f"<weightmesh job, {'left' if self._pipe.closed else 'entered'}>"

    def finish(self) -> None:
        """As the end of a script: each Mesh leaves, the job is notified, and the daemon ends."""
        self._end(FINISH)

    def _listen(self) -> None:
        """Reads the child's output on a thread.

        A notebook may show a thread's output in an old cell, so a waiting cell prints it instead.
        """
        assert self._process.stdout is not None
        with self._process.stdout as output:
            for text in (line.decode(errors="replace") for line in output):
                if self._is_waiting:
                    self._is_waiting = not text.startswith(READY)
                    self._answers.put(text)
                else:
                    sys.stderr.write(text)
        self._answers.put("")

    def _send(self, request: int) -> None:
        with contextlib.suppress(BrokenPipeError, ValueError):  # either end is closed
            self._pipe.write(bytes([request]))

    def _await_entry(self) -> bool:
        """Waits for READY, and sets the variables that Mesh reads. False: the child has ended."""
        while text := self._answers.get():
            if text.startswith(READY):
                for name, value in json.loads(text.partition(":")[2]).items():
                    self._replaced.setdefault(name, os.environ.get(name))
                    os.environ[name] = value
                self._socket = os.environb[b"WEIGHTMESH_SOCKET"]
                return True
            self._last_line = text.strip()
            sys.stderr.write(text)
        return False

    def _goes_on_with(self, line: str) -> bool:
        """Whether a repeated `launch(line)` can stay in this job."""
        if line != self._line or self._pipe.closed:
            return False
        self._is_waiting = True
        self._send(AGAIN)
        return self._await_entry()

    def _end(self, request: int = STOP) -> None:
        """Restores the environment, makes this job's meshes leave, and waits for the child."""
        while self._replaced:
            name, value = self._replaced.popitem()
            os.environ.pop(name, None)
            if value is not None:
                os.environ[name] = value
        with contextlib.closing(self._pipe):  # last, because it cuts the daemon's drain short
            if self._socket:
                leave_daemon(self._socket)
            self._send(request)
            self._process.wait()


def launch(line: str) -> Job:
    """Takes this process into a job, so that the next `Mesh(model)` is one of its replicas.

        job = weightmesh.launch("--replicas 3")   # begins a job, and prints the line for the others
        job = weightmesh.launch("--token-file job.token --join HOST")   # or joins one

    `line` has the options of `weightmesh run`, or is the whole line that the first machine has
    printed. Its command is not started. The call starts a daemon, and returns when that has found
    the job. The daemon ends with this process, or by `job.finish()`. A second call with the same
    line keeps the job, unless a trainer has finished it. Another line leaves it. One thread at a
    time may call this.

    Raises ValueError if the line is wrong, and RuntimeError if the job cannot be entered.
    """
    global _current
    try:
        if _current is not None:
            if _current._goes_on_with(line):
                return _current
            _current._end()
        _current = job = Job(line)
        if job._await_entry():
            return job
        kind = ValueError if job._process.wait() == _WRONG_USAGE else RuntimeError
        raise kind(job._last_line or "the launcher was killed: call launch() again")
    except BaseException:  # the stop button, too
        if _current is not None:
            _current._end()
        raise


def _forget() -> None:
    """A fork, such as a data loader's worker, must not keep the daemon of a dead kernel alive."""
    global _current
    if _current is not None:
        _current._pipe.close()
        _current = None


os.register_at_fork(after_in_child=_forget)
