"""Child: one of the demo's processes, a daemon or a trainer, with a name and a log file.

A child never outlives the demo. If it fails, the error shows the end of its log.
"""

from __future__ import annotations

import os
import signal
import subprocess
from pathlib import Path
from typing import Any
from collections.abc import Sequence

from weightmesh._base.children import ends_with_parent
from weightmesh._base.messages import describe_end


class Failure(Exception):
    """The demo cannot go on. The message says why, and shows the logs."""


class Child:
    """A child can be started again after its end, and then continues the same log."""

    def __init__(self, name: str, log: Path) -> None:
        self.name = name
        self.log = log
        self.process: subprocess.Popen[bytes] | None = None  # None: not started, or killed by us
        log.unlink(missing_ok=True)

    def spawn(self, command: Sequence[str], **options: Any) -> subprocess.Popen[bytes]:
        """Like Popen, but in a session of its own, so that Ctrl-C reaches only the demo."""
        demo = os.getpid()

        def end_with_demo() -> None:
            """Runs in the child: asks the kernel to kill it when the demo ends."""
            ends_with_parent(signal.SIGKILL)()
            if os.getppid() != demo:  # the demo has ended before that call
                os._exit(1)

        options.update(executable=os.path.abspath(command[0]), preexec_fn=end_with_demo)
        try:
            self.process = subprocess.Popen(command, start_new_session=True, **options)
        except OSError as error:
            raise Failure(
                f"{self.name}: cannot execute {command[0]}; build it, or name another "
                f"(see --help): {error.strerror}"
            ) from None
        return self.process

    @property
    def code(self) -> int | None:
        """The exit code, as in Popen.returncode. None while it runs, and after kill()."""
        return self.process.poll() if self.process else None

    @property
    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def send(self, number: int) -> None:
        if self.process:
            self.process.send_signal(number)

    def kill(self) -> None:
        """Sends SIGKILL and waits. The end is intended, so check() does not report it."""
        if self.process:
            self.process.kill()
            self.process.wait()
        self.process = None

    def wait(self) -> None:
        """Raises Failure if it ends badly."""
        if self.process:
            self.process.wait()
        self.check()

    def check(self) -> None:
        """Raises Failure if it has ended badly."""
        if code := self.code:
            raise self.failure(describe_end(code))

    def failure(self, what: str) -> Failure:
        """An error that says that this child `what`, and quotes its log."""
        return Failure(f"{self.name} {what}; the end of its log, {self.log}:\n{self.log_end()}")

    def log_end(self, lines: int = 12) -> str:
        text = self.log.read_text(errors="replace") if self.log.exists() else ""
        last = text.splitlines()[-lines:] or ["(nothing was written)"]
        return "".join(f"    {line}\n" for line in last)


def log_ends(children: Sequence[Child], lines: int = 12) -> str:
    """The last lines of each child's log, for an error message."""
    return "".join(f"  {child.log}\n{child.log_end(lines)}" for child in children)
