"""Recompiles weightmesh's C++ library whenever the package is imported, for its developers.

`pip install -e` with the setting editable.rebuild copies this module into site-packages, together
with a .pth file that installs a Rebuilder at each start of Python. An edit of the C++ sources then
takes effect without another installation.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import subprocess
import sys


class Rebuilder:
    """An import hook that finds no module, and only runs CMake before weightmesh is imported.

    `build` is CMake's folder, and `path` is the PATH with which that was made.
    """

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
            # Several trainers may import at once, and only one may build at a time.
            with open(os.path.join(self._build, "import.lock"), "w") as lock:
                with contextlib.suppress(OSError):  # some file systems of clusters have no locks
                    fcntl.flock(lock, fcntl.LOCK_EX)
                subprocess.check_output(command, env=environment, text=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise ImportError(
                f"cannot compile libweightmesh again: {getattr(error, 'output', '') or error}\n"
                "Mend that, or repeat `pip install -e`"
            ) from error
