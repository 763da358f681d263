"""Rate-limits the daemon's warnings, by merging similar ones into one line.

`weightmesh run` copies the warnings from its daemon's log to the terminal. In a large job one
event, such as a network outage, causes a warning for each other machine, which would flood the
screen.

Warnings are of the same *kind* if they differ only in numbers and ids. The caller passes the time,
and does the printing.
"""

from __future__ import annotations

import re
from collections.abc import Iterator

from ..._base import once

_SECONDS = 10.0  # at most one line of each kind in this time


class RepeatFilter:
    """The first warning of a kind is shown at once. Those that follow share one later line."""

    def __init__(self) -> None:
        # By kind: when its next line is due, how many warnings are held back, and the last of them.
        self._held: dict[str, tuple[float, int, str]] = {}

    def is_first(self, warning: str, now: float) -> bool:
        """Returns whether to print this warning now. Otherwise it is counted for `take_due`."""
        kind = once.kind_of(re.sub(r"\b[0-9a-f]{6,}\b", "0", warning))  # without hexadecimal ids
        if kind not in self._held:
            self._held[kind] = now + _SECONDS, 0, warning
            return True
        due_at, count, _ = self._held[kind]
        self._held[kind] = due_at, count + 1, warning
        return False

    def take_due(self, now: float) -> Iterator[str]:
        """Yields one line for each kind whose time is up, and that has held warnings."""
        for kind, (due_at, count, last) in list(self._held.items()):
            if now < due_at:
                continue
            del self._held[kind]
            if count:
                self._held[kind] = now + _SECONDS, 0, ""  # this line begins a new quiet period
                yield f"{last} (and {count - 1} more of this kind)" if count > 1 else last
