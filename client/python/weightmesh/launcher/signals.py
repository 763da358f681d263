"""Signals: how the inner process receives the signals that the user sends to the outer one."""

from __future__ import annotations

import contextlib
import fcntl
import os
import select
import signal
import time
from typing import Iterator

from .children import ancestors, has_terminal, is_stopped

ENDING = signal.SIGINT, signal.SIGTERM, signal.SIGHUP, signal.SIGQUIT
WARNING = signal.SIGUSR1, signal.SIGUSR2
_OTHERS = *WARNING, signal.SIGTSTP, signal.SIGCONT, signal.SIGWINCH
# A signal to all processes of a job reaches all within this time.
_SPREAD_SECONDS = 0.3
_BYTES_MAX = 4096
_PAUSE_MILLISECONDS = 5


def forwarded_signals() -> list[signal.Signals]:
    """A signal that is ignored, as under nohup, stays ignored."""
    return [each for each in ENDING + _OTHERS if signal.getsignal(each) != signal.SIG_IGN]


def _do_nothing(_number: int, _frame: object) -> None:
    """Unlike SIG_IGN, children do not inherit it."""


class Signals:
    """Reads `pipe`, which has one byte for each signal. The pipe's end counts as SIGTERM.

    A signal that is sent to the inner process itself does not count. It only shows that all
    processes of the job have got it.
    """

    def __init__(self, pipe: int) -> None:
        self.is_orphaned = False  # the outer process has been killed
        self._pipe = pipe
        self._wakeups, writer = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(writer, warn_on_full_buffer=False)
        for number in (*forwarded_signals(), signal.SIGCHLD, signal.SIGIO):
            signal.signal(number, _do_nothing)
        self._blocked = [each for each in forwarded_signals() if each in ENDING + WARNING]
        self._reached_at: dict[int, float] = {}
        signal.pthread_sigmask(signal.SIG_SETMASK, self._blocked)
        fcntl.fcntl(pipe, fcntl.F_SETOWN, os.getpid())
        fcntl.fcntl(pipe, fcntl.F_SETFL, os.O_ASYNC | os.O_NONBLOCK)

    def wait(self, seconds: float) -> list[int]:
        """Returns the new signals. Returns early if there are any, or if a child has ended."""
        poll = select.poll()
        for each in [self._wakeups] if self.is_orphaned else [self._wakeups, self._pipe]:
            poll.register(each, select.POLLIN)
        poll.poll(1000 * seconds)
        with contextlib.suppress(BlockingIOError):
            os.read(self._wakeups, _BYTES_MAX)
        while self._take_direct(0):
            pass
        numbers = self._take()
        if numbers[-1:] == [signal.SIGTSTP]:
            self._await_outer_stop()
        return numbers

    def _await_outer_stop(self) -> None:
        """The trainers must stop after the outer process, which would miss an earlier SIGCONT."""
        poll = select.poll()
        poll.register(self._pipe, select.POLLIN)
        while not is_stopped(os.getppid()) and not poll.poll(_PAUSE_MILLISECONDS):
            pass

    def has_reached_all(self, number: int) -> bool:
        """Whether the sender of this new signal, such as Slurm, has sent it to the trainers."""
        now = time.monotonic()
        end = now + _SPREAD_SECONDS * (number in self._blocked)
        while self._reached_at.get(number, -1) < now - 2 * _SPREAD_SECONDS:
            if not self._take_direct(max(0, end - time.monotonic())):
                return False
        del self._reached_at[number]
        return True

    def _take_direct(self, seconds: float) -> bool:
        """Takes one signal that was sent to this process. False: none has come."""
        sent = signal.sigtimedwait(self._blocked, seconds)
        if sent is None:
            return False
        # A user's `pkill` or `kill` may hit the launcher alone. 0 is outside this container.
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
        if self.is_orphaned:
            return []
        try:
            numbers = list(os.read(self._pipe, _BYTES_MAX))
        except BlockingIOError:
            return []
        self.is_orphaned = not numbers
        return numbers or [signal.SIGTERM]
