"""Ctl: makes the certificates of one launch, and asks its daemon, both by weightmeshctl."""

from __future__ import annotations

import json
import os
import shlex
import subprocess
from pathlib import Path
from typing import Any

from .addresses import Address
from .job_token import Token

_DAYS = 3650


class Ctl:
    """The certificates go into `folder`."""

    def __init__(self, program: Path, folder: Path, token: Token) -> None:
        self._program = program
        self._folder = folder
        self._token = token
        self.user_certificate = self.certify("operator", "user")

    def certify(self, role: str, name: str) -> Path:
        """Returns the folder of a new certificate, signed by the token's authority."""
        words = "certificates", "new", str(self._folder), f"--{role}={name}", f"--days={_DAYS}"
        done = self._run(*words, "--secret-file=/proc/self/fd/0", given=self._token.digits)
        if done.returncode != 0:
            is_old = "not expected" in done.stderr
            cure = ". It is older than this package: install the same release" if is_old else ""
            raise RuntimeError(f"{self._program} makes no certificate: {done.stderr.strip()}{cure}")
        return self._folder / role / name

    def ask(self, daemon: Address, command: str, field: str) -> list[Any]:
        """A list in the command's JSON. Empty if the daemon does not answer."""
        done = self._run(*self._options(daemon), "--output=json", command)
        return list(json.loads(done.stdout).get(field, [])) if done.returncode == 0 else []

    def line_for_user(self, daemon: Address) -> str:
        return shlex.join([self._program.name, *self._options(daemon)])

    def _options(self, daemon: Address) -> list[str]:
        return [f"--daemon={daemon}", f"--tls={self.user_certificate}"]

    def _run(self, *words: str, given: str = "") -> subprocess.CompletedProcess[str]:
        # Variables such as WEIGHTMESH_KEY are meant for another mesh.
        environment = {k: v for k, v in os.environ.items() if not k.startswith("WEIGHTMESH_")}
        return subprocess.run(
            [str(self._program), *words],
            input=given,
            env=environment,
            capture_output=True,
            encoding="utf-8",
            errors="replace",
            check=False,
        )
