"""Finds the two native programs that the `weightmesh` command runs.

weightmeshd is the daemon that exchanges weights with other machines, and weightmeshctl is its
command-line client. Neither is part of this package. They come from the separate wheel
weightmesh_daemon, from a build of the source, or from a system package.
"""

from __future__ import annotations

import importlib.util
import os
import shutil
from pathlib import Path
from typing import NamedTuple

VARIABLE = "WEIGHTMESH_PROGRAMS"


class Programs(NamedTuple):
    daemon: Path  # weightmeshd
    ctl: Path  # weightmeshctl

    @classmethod
    def find(cls) -> Programs:
        """In the folder of WEIGHTMESH_PROGRAMS, or else in the daemon's wheel, or else in PATH."""
        folder = os.environ.get(VARIABLE) or None
        wheel = importlib.util.find_spec("weightmesh_daemon")
        if folder is None and wheel is not None and wheel.origin is not None:
            folder = str(Path(wheel.origin).with_name("bin"))
        paths = []
        for name in ("weightmeshd", "weightmeshctl"):
            path = shutil.which(name, path=folder)
            if path is None:
                raise RuntimeError(
                    f"there is no program {name} in {folder or 'PATH'}. Install the daemon's wheel "
                    "(pip install ./deploy/wheel in a clone, or 'weightmesh[daemon]' from your own "
                    f"wheels), or set {VARIABLE} to the folder bin of a build"
                )
            paths.append(Path(path).absolute())
        return cls(*paths)
