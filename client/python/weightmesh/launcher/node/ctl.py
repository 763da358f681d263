"""Runs the program weightmeshctl, to create certificates and to query a running daemon.

`weightmesh run` and `weightmesh status` need both. Using weightmeshctl for them spares this package
a dependency on gRPC.

All machines of a training job share a secret, the *token*. It is the secret of a certificate
authority, so every machine that has the token can issue its own certificates for mutual TLS.
"""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

from ..arguments.job_token import Token
from ..host.addresses import Address

USER_CERTIFICATE = "operator/user"  # ROLE/NAME of the certificate for the user's commands


class Ctl:
    """Issues certificates into `folder`, beginning with the user's."""

    def __init__(self, program: Path, folder: Path, token: Token) -> None:
        self._program = program
        self._folder = folder
        self._token = token
        self.user_certificate = self.certify(*USER_CERTIFICATE.split("/"))

    def certify(self, role: str, name: str) -> Path:
        """Issues a certificate, and returns its folder. `role` is "operator" or "peer".

        The token is passed on stdin, because other users can read a command line.
        """
        words = "certificates", "new", str(self._folder), f"--{role}={name}", "--any-date"
        secret = "--secret-file=/proc/self/fd/0"
        done = _run(self._program, *words, secret, given=self._token.digits)
        if done.returncode != 0:
            raise RuntimeError(f"{self._program} made no certificate: {done.stderr.strip()}")
        return self._folder / role / name


class DaemonClient(NamedTuple):
    """Sends weightmeshctl commands to the daemon at `address`."""

    program: Path
    address: Address
    certificate: Path

    def query(self, *words: str) -> Any:
        """Runs a command, and returns its JSON output. Raises RuntimeError if it fails."""
        done = _run(self.program, *self._options(), "--output=json", *words)
        if done.returncode != 0:
            raise RuntimeError(done.stderr.strip())
        return json.loads(done.stdout)

    def progress(self) -> dict[str, Any]:
        """Each training run's progress, by its id. Empty if the daemon is silent."""
        try:
            return {run["run_id"]: run for run in self.query("status")["runs"]}
        except (RuntimeError, OSError):
            return {}

    def show(self, *words: str) -> int:
        """Runs a command with this process's output, and returns its exit code."""
        line = [str(self.program), *self._options(), *words]
        return subprocess.run(line, env=_environment(), check=False).returncode

    def line_for_user(self) -> str:
        """The beginning of a shell command with which the user can query this daemon."""
        return shlex.join([self.program.name, *self._options()])

    def _options(self) -> list[str]:
        return [f"--daemon={self.address}", f"--tls={self.certificate}"]


def _environment() -> dict[str, str]:
    """Our environment without WEIGHTMESH_KEY and the like, which are meant for other daemons."""
    return {k: v for k, v in os.environ.items() if not k.startswith("WEIGHTMESH_")}


def _run(program: Path, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
    """Runs the program with the text `given` on its stdin, and captures its output."""
    return subprocess.run(
        [str(program), *words],
        input=given,
        env=_environment(),
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
