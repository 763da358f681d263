"""The release of this package, which the top CMakeLists.txt names."""
from __future__ import annotations

import pathlib
import re


def _read() -> str:
    """An installation has version.txt, and a checkout has CMakeLists.txt. A bare copy has no version."""
    package = pathlib.Path(__file__).resolve().parent
    for path, pattern in (
        (package / "version.txt", r"^([0-9.]+)$"),
        (package.parent.parent.parent / "CMakeLists.txt", r"^project\(weightmesh VERSION ([0-9.]+)"),
    ):
        try:
            found = re.search(pattern, path.read_text(encoding="utf-8", errors="replace"), re.MULTILINE)
        except OSError:
            continue
        if found:
            return found[1]
    return "0.0.0"


VERSION = _read()
