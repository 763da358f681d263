"""Warns if a file that is named after an early step receives the model of a later one.

A *stop* is the step at which a loop over Mesh.until ends. A script may save "epoch-1.pt" after its
first loop, although it has resumed in epoch 5. If that file is missing, it is written even then,
because the script may read it back. Such a *late* file misleads only if each stop has its own file
name, so the warning waits until a save at another stop uses a new path.
"""

from __future__ import annotations

import logging
from typing import NamedTuple

_log = logging.getLogger("weightmesh")


class _LateFile(NamedTuple):
    stop_step: int
    model_step: int
    path: str


class MisnamedFileWarning:
    """Watches the calls of Mesh.save that follow a loop, and warns at most once."""

    def __init__(self) -> None:
        self._first_late: _LateFile | None = None
        self._known_paths: set[str] = set()  # those saved up to the stop of `_first_late`
        self._has_warned = False

    def note_save(self, path: str, stop_step: int, model_step: int, is_late: bool) -> None:
        """`is_late` says that `path` has no checkpoint yet, and the run is past `stop_step`."""
        if self._has_warned:
            return
        if self._first_late is None and is_late:
            self._first_late = _LateFile(stop_step, model_step, path)
        if self._first_late is None or stop_step == self._first_late.stop_step:
            self._known_paths.add(path)
        elif path not in self._known_paths:
            self._has_warned = True
            _log.warning(
                "the loop up to step %d was over when this replica came, so the later model of "
                "step %d was saved to its file %s, and to those of other finished loops. Loop over "
                "mesh.epochs, which skips finished epochs",
                *self._first_late,
            )
