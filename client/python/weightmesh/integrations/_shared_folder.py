"""Coordinates Trainers that save their checkpoints into the same folder.

Those Trainers, the *replicas*, train one model together, and all reach each save at about the same
time. The first takes a lock and writes, and the others wait and then skip the save. If the writer
dies, the next one writes.

The file `.weightmesh-saved` records the last save of each *kind*, such as "checkpoint". A record
has the model's *version*, which begins with the run's name and says how far it has trained, and the
writer's *notes*, which the other replicas need in order to go on as if they had saved.
"""

from __future__ import annotations

import contextlib
import logging
import os
import secrets
from pathlib import Path
from typing import Any, Callable

from .._base.folder import FolderLock, read_json, write_json
from .._base.model_version import ModelVersion
from .._ranks.ranks import Ranks

_log = logging.getLogger("weightmesh")

# A framework's bookkeeping about its files, such as which is the best. It is stored as JSON.
Notes = dict[str, Any]
_RUN_ID, _SHARED_STEP = 0, 1  # indices into a ModelVersion, which JSON stores as a list


class SharedFolder:
    """All `ranks` of a Trainer create it and call its methods together.

    Create it before this replica joins its run, and call `begin` after that.
    """

    def __init__(self, path: str | os.PathLike[str], ranks: Ranks) -> None:
        self._file = Path(path).absolute() / ".weightmesh-saved"
        self._lock = FolderLock(self._file.parent, "saver")
        self._ranks, self._is_first = ranks, ranks.rank == 0
        # By kind: the record that is not a peer's news, because it is ours or an earlier job's.
        self._known = self._read()

    def begin(self, step: int) -> None:
        """Decides which of the saves from before the join belong to this run, which is at `step`.

        A save of a later step must be from an earlier job of the same name, so it is ignored.
        """
        self._known = {
            kind: old for kind, old in self._known.items() if old["version"][_SHARED_STEP] > step
        }

    def held(self) -> contextlib.AbstractContextManager[None]:
        """Keeps other replicas from saving during the block."""
        return self._lock.held() if self._is_first else contextlib.nullcontext()

    def save(
        self,
        kind: str,
        version: ModelVersion,
        write: Callable[[], Notes | None],
        follow: Callable[[Notes], None] = lambda _: None,
    ) -> bool:
        """Calls write() unless a peer has saved at least this `version`. Returns whether it did.

        If a peer has made the last save of this `kind`, follow() first gets that peer's notes.
        write() returns its own notes, or None if it found nothing to save.
        """
        with self.held():
            saves = self._read()
            last = saves.get(kind)
            is_news = last != self._known.get(kind)
            if last and is_news and last["version"][_RUN_ID] == version.run_id:
                follow(last["notes"])
                if not version.is_ahead_of(ModelVersion(*last["version"])):
                    # Warn if this replica has trained alone, because those steps are not saved.
                    if version.steps_outside(version.run_id):
                        _log.warning(
                            "%s stays as it is: another replica has saved a later step there than "
                            "this one had when it lost the run",
                            self._file.parent,
                        )
                    return False
            notes = write()
            if notes is not None and self._is_first:
                # The id makes the record differ from any earlier one.
                saves[kind] = {"version": version, "notes": notes, "id": secrets.token_hex(8)}
                write_json(self._file, saves)
            if notes is not None:
                self._known[kind] = self._read().get(kind)
        return True

    def _read(self) -> dict[str, Any]:
        return self._ranks.on_first(lambda: read_json(self._file) or {})
