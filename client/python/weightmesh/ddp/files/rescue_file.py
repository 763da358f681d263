"""RescueFile: writes the emergency copy of a model under `weightmesh run --ddp`.

That copy may be all that is left of a job. So it is written atomically, goes to a local folder if
the script's own refuses it, and never replaces a file that somebody else has written. Only its
owner can read it, because the script's own checkpoints may be private, and on another machine.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
from pathlib import Path

from ..._base import trainer_events
from ..._base.folder import local_folders
from ..._base.messages import say
from ..._base.permissions import PRIVATE_FILE, Permissions
from ..._storage import torch_writer
from ..._storage.cancellation import Cancellation
from ..._storage.draft import Draft
from ..._storage.entries import Saved


class RescueFile:
    def __init__(self, path: Path) -> None:
        self._path = path
        self._own_files: set[Path] = set()  # written by this process, so they may be replaced

    def write(self, state: object, step: int, cancellation: Cancellation) -> Saved:
        """Returns where the file is. Raises RuntimeError if neither folder takes it."""
        errors = []
        for path in self._path, local_folders()[-1] / self._path.name:
            try:
                # A Draft is a temporary file, which replaces `path` on `commit`.
                permissions = functools.partial(self._permissions, path)
                with contextlib.closing(Draft(path, permissions)) as draft:
                    torch_writer.save(state, draft.write)
                    # From here on the write cannot be cancelled. It raises if it has been.
                    cancellation.commit()
                    draft.commit(may_replace=functools.partial(self._move_foreign_file, path))
            except (OSError, RuntimeError) as error:
                errors.append(error)
            else:
                trainer_events.publish_save(str(path), step)  # the launcher tells the user
                return Saved(step, str(path))
        raise RuntimeError(f"{self._path} is not written: {errors[0]}. Check the disk")

    def _permissions(self, path: Path) -> Permissions:
        """The user may have changed those of our earlier file."""
        return (path in self._own_files and Permissions.of(path)) or PRIVATE_FILE

    def _move_foreign_file(self, path: Path) -> bool:
        """Moves aside what may be another job's model. Then `path` may always be replaced."""
        if path not in self._own_files and path.exists():
            names = (path.with_suffix(f".{k}.pt") for k in itertools.count(1))
            kept = path.rename(next(each for each in names if not each.exists()))
            say(f"the earlier {path.name} is kept as {kept.name}")
        self._own_files.add(path)
        return True
