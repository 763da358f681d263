"""Part of an installation with editable.rebuild: compiles the library before each import."""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import sys


class Rebuilder:
    """A finder that finds nothing. `path` is the PATH with which `build` was made."""

    def __init__(self, build: str, path: str) -> None:
        self._build, self._path = build, path

    def install(self) -> None:
        if not any(isinstance(each, Rebuilder) for each in sys.meta_path):
            sys.meta_path.insert(0, self)

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        if name != "weightmesh":
            return
        command = ["cmake", "--build", self._build, "--target", "weightmesh"]
        environment = {**os.environ, "PATH": self._path}
        try:
            with open(os.path.join(self._build, "import.lock"), "w") as lock:
                with contextlib.suppress(OSError):  # some file systems of clusters have no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                subprocess.check_output(command, env=environment, text=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise ImportError(
                f"cannot compile libweightmesh again: {getattr(error, 'output', '') or error}\n"
                "Mend that, or repeat `pip install -e`"
            ) from error
