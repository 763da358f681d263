"""Repeats: turns many warnings of one kind into one line. It has no clock and no I/O."""

from __future__ import annotations

import re
from typing import Iterator

from .. import _once

_SECONDS = 10.0


class RepeatFilter:
    """The first warning of a kind shows at once. Those of the next seconds share one later line."""

    def __init__(self) -> None:
        self._held: dict[str, tuple[float, int, str]] = {}  # until when, how many, and the last

    def is_first(self, warning: str, now: float) -> bool:
        kind = _once.kind_of(re.sub(r"\b[0-9a-f]{6,}\b", "0", warning))
        end, count, _ = self._held.get(kind, (now + _SECONDS, -1, ""))
        self._held[kind] = end, count + 1, warning
        return count < 0

    def take_due(self, now: float) -> Iterator[str]:
        for kind, (end, count, last) in list(self._held.items()):
            if now < end:
                continue
            del self._held[kind]
            if count:
                self._held[kind] = now + _SECONDS, 0, ""
                yield last + f" (and {count - 1} more of this kind)" * (count > 1)
