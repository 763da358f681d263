"""The release of this package, which the top CMakeLists.txt names."""

from __future__ import annotations

import pathlib
import re


def _read() -> str:
    """An installation has version.txt, and a checkout CMakeLists.txt. A bare copy has neither."""
    package = pathlib.Path(__file__).resolve().parent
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
