"""Makes the certificates of one launch, and asks its daemon, both by weightmeshctl."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any, NamedTuple

from .addresses import Address
from .job_token import Token

USER_CERTIFICATE = "operator/user"


class Ctl:
    """The certificates go into `folder`."""

    def __init__(self, program: Path, folder: Path, token: Token) -> None:
        self._program = program
        self._folder = folder
        self._token = token
        self.user_certificate = self.certify(*USER_CERTIFICATE.split("/"))

    def certify(self, role: str, name: str) -> Path:
        """Returns the folder of a new certificate, signed by the token's authority."""
        words = "certificates", "new", str(self._folder), f"--{role}={name}", "--any-date"
        secret = "--secret-file=/proc/self/fd/0"
        done = _run(self._program, *words, secret, given=self._token.digits)
        if done.returncode != 0:
            is_old = "not expected" in done.stderr
            fix = ". It is older than this package: install the same release" if is_old else ""
            raise RuntimeError(
                f"{self._program} could not create a certificate: {done.stderr.strip()}{fix}"
            )
        return self._folder / role / name


class DaemonClient(NamedTuple):
    program: Path
    address: Address
    certificate: Path

    def query(self, command: str) -> Any:
        """The command's JSON. RuntimeError: the daemon does not answer."""
        done = _run(self.program, *self._options(), "--output=json", command)
        if done.returncode != 0:
            raise RuntimeError(done.stderr.strip())
        return json.loads(done.stdout)

    def progress(self) -> dict[str, Any]:
        """By run. Empty if the daemon does not answer, or is too old for it."""
        try:
            return {run["run_id"]: run for run in self.query("status")["runs"]}
        except (RuntimeError, OSError):
            return {}

    def show(self, *words: str) -> int:
        """Runs a command with this process's output, and returns its exit code."""
        line = [str(self.program), *self._options(), *words]
        return subprocess.run(line, env=_environment(), check=False).returncode

    def line_for_user(self) -> str:
        return shlex.join([self.program.name, *self._options()])

    def _options(self) -> list[str]:
        return [f"--daemon={self.address}", f"--tls={self.certificate}"]


def _environment() -> dict[str, str]:
    """Variables such as WEIGHTMESH_KEY are meant for another mesh."""
    return {k: v for k, v in os.environ.items() if not k.startswith("WEIGHTMESH_")}


def _run(program: Path, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(program), *words],
        input=given,
        env=_environment(),
        capture_output=True,
        encoding="utf-8",
        errors="replace",
        check=False,
    )
