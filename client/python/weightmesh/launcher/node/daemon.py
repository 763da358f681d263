"""Runs one weightmeshd as a child process. The launcher, the examples and the tests use it.

weightmeshd is the daemon that exchanges a machine's model weights with other machines. Its caller
must know when it is ready, and which port it has got. The daemon reports both by systemd's
NOTIFY_SOCKET protocol, so this class plays systemd's part.

This file imports nothing else of the package, so that a benchmark can load it beside another
release of the package.
"""

from __future__ import annotations

import functools
import os
import re
import socket
import subprocess
import time
from pathlib import Path
from typing import Any, Callable

_READY_SECONDS_MAX = 60  # generous, for an overloaded machine; a crash is seen at once
_PAUSE_SECONDS = 0.05  # between two checks of whether a starting daemon has died
_MESSAGE_BYTES_MAX = 4096  # ample for the few lines of one notification
_LOG_BYTES_SHOWN = 2000  # the tail of the log that is searched for the cause of a failure


class Daemon:
    """The daemon keeps its state, its socket and its log in `folder`, which must exist.

    `options` are further options of weightmeshd. After it has ended, start() restarts it with the
    same identity.
    """

    def __init__(
        self,
        program: str | os.PathLike[str],
        folder: str | os.PathLike[str],
        *options: str,
        listen: str = "127.0.0.1:0",
        socket_path: str | None = None,
        log_path: str | None = None,
    ) -> None:
        self.socket = socket_path or f"{folder}/attach.sock"  # where trainers connect to it
        self.log = Path(log_path or f"{folder}/daemon.log")
        self.address = ""  # where it serves, from the first start on
        self._notify_path = Path(folder, "notify.sock")
        self._command = [
            os.fspath(program),
            f"--listen={listen}",
            f"--state-directory={folder}/state",
            f"--attach-socket={self.socket}",
            *options,
        ]

    def start(
        self, spawn: Callable[..., subprocess.Popen[bytes]] = subprocess.Popen, **options: Any
    ) -> None:
        """Calls spawn(command, **options), and returns when the daemon serves.

        If it does not, raises RuntimeError with the last line of its log, and leaves no process.
        """
        self._notify_path.unlink(missing_ok=True)
        environment = {**options.pop("env", os.environ), "NOTIFY_SOCKET": str(self._notify_path)}
        # The log names the job and its machines, which other users must not learn.
        private = functools.partial(os.open, mode=0o600)
        notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        with notify, open(self.log, "ab", opener=private) as log:
            notify.bind(str(self._notify_path))
            options.setdefault("stdin", subprocess.DEVNULL)
            options.update(env=environment, stdout=log, stderr=log)
            self._process = spawn(self._command, **options)
            try:
                self.address = self._await_address(notify)
            except BaseException:
                self.kill()
                raise
            finally:
                self._notify_path.unlink(missing_ok=True)

    @property
    def pid(self) -> int:
        return self._process.pid

    def poll(self) -> int | None:
        """The daemon's exit status, or None while it runs, as Popen.poll returns it."""
        return self._process.poll()

    def drain(self) -> None:
        """Asks the daemon to end once its trainers have left in order. This does not wait."""
        self._process.terminate()

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()

    def _await_address(self, notify: socket.socket) -> str:
        """Waits for the notification with the daemon's address, and returns that address."""
        notify.settimeout(_PAUSE_SECONDS)
        end = time.monotonic() + _READY_SECONDS_MAX
        while self.poll() is None:
            if time.monotonic() > end:
                raise self._failure(f"is not ready after {_READY_SECONDS_MAX} s")
            try:
                text = notify.recv(_MESSAGE_BYTES_MAX).decode(errors="replace")
            except socket.timeout:
                continue
            if found := re.search("^WEIGHTMESH_LISTENING=(.+)$", text, re.MULTILINE):
                return found[1]
        raise self._failure(f"has ended at its start, with status {self.poll()}")

    def _failure(self, what: str) -> RuntimeError:
        """An error that says `what` has happened, with the cause from the end of the log."""
        with self.log.open("rb") as log:
            log.seek(max(0, self.log.stat().st_size - _LOG_BYTES_SHOWN))
            text = log.read().decode(errors="replace").strip()
        # The daemon's fatal error begins with its name, and may have several lines.
        _, name, error = text.rpartition("weightmeshd: ")
        reason = error if name else text.rpartition("\n")[2]
        return RuntimeError(f"weightmeshd {what}: {reason or 'its log is empty'}")
