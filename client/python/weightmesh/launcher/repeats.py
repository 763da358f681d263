"""Rate-limits the daemon's warnings, by merging similar ones into one line.

Warnings are of the same kind if they differ only in numbers and ids. The caller passes the time,
and does the printing.
"""

from __future__ import annotations

import re
from typing import Iterator

from .. import _once

_SECONDS = 10.0  # at most one line of each kind in this time


class RepeatFilter:
    """The first warning of a kind is shown at once. Those that follow share one later line."""

    def __init__(self) -> None:
        self._held: dict[str, tuple[float, int, str]] = {}  # by kind: (due time, count, last text)

    def is_first(self, warning: str, now: float) -> bool:
        """Returns whether to print this warning now. Otherwise it is counted for `take_due`."""
        kind = _once.kind_of(re.sub(r"\b[0-9a-f]{6,}\b", "0", warning))
        end, count, _ = self._held.get(kind, (now + _SECONDS, -1, ""))
        self._held[kind] = end, count + 1, warning
        return count < 0

    def take_due(self, now: float) -> Iterator[str]:
        """Yields one line for each kind whose time is up, and that has held warnings."""
        for kind, (end, count, last) in list(self._held.items()):
            if now < end:
                continue
            del self._held[kind]
            if count:
                self._held[kind] = now + _SECONDS, 0, ""
                yield last + f" (and {count - 1} more of this kind)" * (count > 1)
