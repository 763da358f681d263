"""Splits `weightmesh run` into two processes, so that either can clean up if the other is killed.

A single process could not react to SIGKILL, and would leave the training scripts and the daemon
running. So the command calls run_guarded(), which forks:

- The *outer* process is the one that the user has started. It only forwards signals, as one byte
  each on a pipe. If the inner process is killed, the outer one adopts its children and ends them.
- The *inner* process does the work, in a session of its own, where the terminal's signals do not
  reach it. It treats the closing of the pipe as SIGTERM. signals.py is the receiving side.
"""

from __future__ import annotations

import contextlib
import os
import signal
from typing import Callable

from ..._base.children import adopt_orphans, end_children, list_children
from ..._base.messages import describe_end, say
from .signals import Signals, forwarded_signals


def run_guarded(work: Callable[[Signals], int], clean_up: Callable[[], None]) -> int:
    """Forks, and runs work() in the inner process. Returns the exit code in both processes.

    Both call clean_up() when all their children are gone.
    """
    with contextlib.ExitStack() as stack:
        stack.callback(clean_up)
        inherited = list_children()  # children of a shell that ran us with `exec`
        reader, writer = os.pipe()
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)  # with SIG_IGN exit codes would be lost
        # Hold signals back until each process has installed its handlers.
        signal.pthread_sigmask(signal.SIG_BLOCK, forwarded_signals())
        inner = os.fork()
        adopt_orphans()
        if inner == 0:
            os.close(writer)
            os.setsid()
            signals = Signals(reader)
            stack.callback(end_children)
            return work(signals)
        os.close(reader)
        _pass_signals_to(writer)
        status = _wait_for(inner)
        if os.WIFEXITED(status):
            return os.WEXITSTATUS(status)
        say(
            f"the launcher's second process {describe_end(-os.WTERMSIG(status))}; the job ends here"
        )
        end_children(spared=inherited)
        return 128 + os.WTERMSIG(status)  # as a shell reports a signal


def _pass_signals_to(pipe: int) -> None:
    """Installs handlers that write each signal's number to `pipe`, and unblocks the signals."""

    def pass_on(number: int, _frame: object) -> None:
        with contextlib.suppress(OSError):  # the inner process has ended
            os.write(pipe, bytes([number]))
        if number == signal.SIGTSTP:  # Ctrl-Z must still suspend us, or the shell would wait
            os.kill(os.getpid(), signal.SIGSTOP)

    for number in forwarded_signals():
        signal.signal(number, pass_on)
    signal.pthread_sigmask(signal.SIG_SETMASK, [])


def _wait_for(child: int) -> int:
    """Returns the child's wait status, and reaps adopted orphans meanwhile."""
    while True:
        ended, status = os.wait()
        if ended == child:
            return status
