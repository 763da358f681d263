"""Passes a script's metrics, the named numbers of Mesh.report, to the C library."""

from __future__ import annotations

import ctypes
import logging

from . import declarations as c
from . import library as _library

_log = logging.getLogger("weightmesh")


def encode_name(name: object) -> bytes:
    """The name as the library takes it.

    C would end the name at a NUL, so that it could pass for another metric's. The NUL therefore
    becomes another control character, which the library refuses.
    """
    return str(name).replace("\0", "\x01").encode(errors="surrogatepass")


class MetricReporter:
    """Skips a metric that the library refuses, because a metric must never end a training."""

    def __init__(self) -> None:
        self._reasons: set[str] = set()  # those that have had their warning

    def report(self, handle: ctypes.c_void_p, name: str, value: float) -> None:
        """Warns once for each reason, since a script may make up a new name in every step."""
        status = _library.library().weightmesh_report(handle, encode_name(name), value)
        if status != c.INVALID:
            return
        reason = _library.message(handle)
        if reason not in self._reasons:
            self._reasons.add(reason)
            _log.warning("the metric %.200r is skipped, as are others like it: %s", name, reason)
