"""Receives signals in the inner process of `weightmesh run`.

The launcher has two processes (guard.py). The *outer* one is what the user has started. The *inner*
one does the work, and passes signals on to the *trainers*, which run the user's script.

The user signals the outer process, which forwards each signal as one byte on a pipe. Only those
signals count. A signal that also reaches the inner process directly shows that its sender, such as
Slurm, has signalled all processes of the job. The launcher must then not send it to the trainers
again.

The launcher runs its start within `interrupting`. After that it calls `wait` in a loop, and asks
`has_reached_all` for each signal that it is about to pass on.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import time
from collections.abc import Iterator

from ..._base.children import ancestors, has_terminal, is_stopped

ENDING = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT  # these end the launch
WARNING = signal.SIGUSR1, signal.SIGUSR2  # a scheduler's advance warnings
_OTHERS = *WARNING, signal.SIGTSTP, signal.SIGCONT, signal.SIGWINCH  # these are forwarded, too
# A signal to all processes of a job reaches all within this time.
_SPREAD_SECONDS = 0.3
_BYTES_MAX = 4096  # per read of a pipe, which has one byte for each signal
_PAUSE_MILLISECONDS = 5  # short, because the trainers run on until this wait is over


def forwarded_signals() -> list[signal.Signals]:
    """The signals to forward. One that is ignored, as under nohup, stays ignored."""
    return [each for each in ENDING + _OTHERS if signal.getsignal(each) != signal.SIG_IGN]


def ignore_until_exit() -> None:
    """Call it once the exit code is known, so that no signal can change that code.

    While Python shuts down, it gives each signal that has a handler its default action back, which
    for most signals ends the process. An ignored signal stays ignored.
    """
    numbers = *ENDING, *_OTHERS, signal.SIGIO
    # Python prints an error for a signal that arrives just as its handler is removed.
    signal.pthread_sigmask(signal.SIG_BLOCK, numbers)
    for number in numbers:
        signal.signal(number, signal.SIG_IGN)


def _do_nothing(_number: int, _frame: object) -> None:
    """Ignores a signal. Unlike SIG_IGN, this is not inherited by children."""


class Signals:
    """Reads the forwarded signals from `pipe`. If the pipe closes, that counts as SIGTERM."""

    def __init__(self, pipe: int) -> None:
        self.is_orphaned = False  # the outer process has been killed
        self._pipe = pipe
        # Python writes a byte to this pipe for each handled signal, so that wait() wakes at
        # SIGCHLD.
        self._wakeups, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for number in (*forwarded_signals(), signal.SIGCHLD, signal.SIGIO):
            signal.signal(number, _do_nothing)
        # These stay blocked, so that sigtimedwait can tell who has sent them to us directly.
        self._blocked = [each for each in forwarded_signals() if each in ENDING + WARNING]
        self._reached_at: dict[int, float] = {}  # when each last came directly from a scheduler
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)
        # New data in the pipe raises SIGIO, which interrupting() uses.
        fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)

    def wait(self, seconds: float) -> list[int]:
        """Waits up to `seconds` for a signal or a child's exit, and returns the new signals."""
        poll = select.poll()
        poll.register(self._wakeups, select.POLLIN)
        if not self.is_orphaned:  # a closed pipe would always be ready
            poll.register(self._pipe, select.POLLIN)
        poll.poll(1000 * seconds)
        with contextlib.suppress(BlockingIOError):
            os.read(self._wakeups, _BYTES_MAX)
        while self._take_direct(0):  # note all signals that have come directly
            pass
        numbers = self._take()
        if numbers and numbers[-1] == signal.SIGTSTP:
            self._await_outer_stop()
        return numbers

    def _await_outer_stop(self) -> None:
        """After Ctrl-Z, waits until the outer process is suspended, before the trainers are.

        Otherwise a quick SIGCONT could reach the outer process too early, and be lost.
        """
        poll = select.poll()
        poll.register(self._pipe, select.POLLIN)
        while not is_stopped(os.getppid()) and not poll.poll(_PAUSE_MILLISECONDS):
            pass

    def has_reached_all(self, number: int) -> bool:
        """Whether the sender of this new signal, such as Slurm, has also sent it to the trainers.

        That is so if it reaches this process directly, shortly before or after the forwarded copy.
        """
        now = time.monotonic()
        end = now + _SPREAD_SECONDS if number in self._blocked else now
        earliest = now - 2 * _SPREAD_SECONDS  # an older direct signal was another one
        while self._reached_at.get(number, -1) < earliest:
            if not self._take_direct(max(0, end - time.monotonic())):
                return False
        del self._reached_at[number]
        return True

    def _take_direct(self, seconds: float) -> bool:
        """Waits for one signal that was sent directly to this process. False: none has come."""
        sent = signal.sigtimedwait(self._blocked, seconds)
        if sent is None:
            return False
        # A user's `kill` or `pkill` may hit only the launcher. So trust only a sender outside this
        # container (pid 0), or an ancestor without a terminal, such as slurmstepd.
        sender = sent.si_pid
        if sender == 0 or (sender in ancestors() and not has_terminal(sender)):
            self._reached_at[sent.si_signo] = time.monotonic()
        return True

    @contextlib.contextmanager
    def interrupting(self) -> Iterator[None]:
        """In this block an ending signal raises SystemExit, and other signals are dropped."""

        def check(*_: object) -> None:
            for number in self._take():
                if number in ENDING:
                    signal.signal(signal.SIGIO, _do_nothing)
                    raise SystemExit(128 + number)

        signal.signal(signal.SIGIO, check)
        try:
            check()
            yield
        finally:
            signal.signal(signal.SIGIO, _do_nothing)

    def _take(self) -> list[int]:
        """The signals in the pipe. It does not block."""
        if self.is_orphaned:
            return []
        try:
            numbers = list(os.read(self._pipe, _BYTES_MAX))
        except BlockingIOError:
            return []
        self.is_orphaned = not numbers  # the end of the pipe
        return numbers or [signal.SIGTERM]
