"""The version number of this package, and the oldest PyTorch that it works with.

The number's only source is the repository's top CMakeLists.txt, so that the package and the C
library cannot disagree. An installation has a copy of the number in version.txt.
"""

from __future__ import annotations

import pathlib
import re


def _read() -> str:
    """Reads the version from either file. A bare copy of the package has neither, and is 0.0.0."""
    package = pathlib.Path(__file__).resolve().parents[1]
    checkout = package.parent.parent.parent
    for path, pattern in (
        (package / "version.txt", r"^([0-9.]+)$"),
        (checkout / "CMakeLists.txt", r"^project\(weightmesh VERSION ([0-9.]+)"),
    ):
        try:
            text = path.read_text(encoding="utf-8", errors="replace")
        except OSError:
            continue
        found = re.search(pattern, text, re.MULTILINE)
        if found:
            return found[1]
    return "0.0.0"


VERSION = _read()


def is_pytorch_too_old(version: str) -> bool:
    """Before 2.6, a checkpoint could run code even if it was loaded with `weights_only`."""
    return tuple(map(int, version.split(".")[:2])) < (2, 6)
