"""SharedFolder: a framework's folder of checkpoints, to which other replicas may write, too."""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
from pathlib import Path
from typing import Any, Callable, ContextManager, Dict

from .._folder import FolderLock, read_json, write_json
from .._ranks.ranks import Ranks
from .._model_version import ModelVersion

_log = logging.getLogger("weightmesh")

Notes = Dict[str, Any]  # what a framework knows of its files, such as the best one; for JSON


class SharedFolder:
    """The first replica that comes to a checkpoint writes it, and the others wait for that.
    If that replica dies, the next one writes it. A file in the folder records the last save.

    All `ranks` of a trainer make the object and call its methods. Make it before the Mesh, and
    call `begin` after it.
    """

    def __init__(self, path: str | os.PathLike[str], ranks: Ranks) -> None:
        self._file = Path(path).absolute() / ".weightmesh-saved"
        self._lock = FolderLock(self._file.parent, "saver")
        self._ranks, self._is_first = ranks, ranks.rank == 0
        self._known = self._read()  # the saves that no other replica of this job has made

    def begin(self, step: int) -> None:
        """A save that was there before the Mesh belongs to this run if the run has come so far.
        Otherwise an earlier job of the same name has left it."""
        self._known = {kind: old for kind, old in self._known.items() if old["version"][1] > step}

    def held(self) -> ContextManager[None]:
        """No other replica saves meanwhile."""
        return self._lock.held() if self._is_first else contextlib.nullcontext()

    def save(
        self,
        kind: str,
        version: ModelVersion,
        write: Callable[[], Notes | None],
        follow: Callable[[Notes], None] = lambda _: None,
    ) -> bool:
        """Calls follow() if another replica has made the last save of this kind. Returns False if
        that was at least as good a version. Otherwise calls write(), which returns None if it has
        found nothing to save.
        """
        with self.held():
            saves = self._read()
            last = saves.get(kind)
            if last and last != self._known.get(kind) and last["version"][0] == version[0]:
                follow(last["notes"])
                if not version.is_ahead_of(ModelVersion(*last["version"])):
                    if version.steps_outside(version.run_id):
                        _log.warning(
                            "%s stays as it is: another replica has saved a later step there than "
                            "this one had when it lost the run",
                            self._file.parent,
                        )
                    return False
            notes = write()
            if notes is not None and self._is_first:
                saves[kind] = {"version": version, "notes": notes, "id": secrets.token_hex(8)}
                write_json(self._file, saves)
            if notes is not None:
                self._known[kind] = self._read().get(kind)
        return True

    def _read(self) -> dict[str, Any]:
        return self._ranks.on_first(lambda: read_json(self._file) or {})
