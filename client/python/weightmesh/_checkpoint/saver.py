"""Saver: writes a replica's checkpoints so that no trained model is lost."""

from __future__ import annotations

import contextlib
import logging
import os
import urllib.parse
from typing import Any

from .._standing import ModelVersion, Standing
from .entries import Checkpoint
from .format import write_checkpoint

_log = logging.getLogger("weightmesh")

_LABEL_LENGTH_MAX = 80


class Saver:
    """Under FSDP2 all ranks have one, and call `save` together."""

    def __init__(self, standing: Standing, replica_name: str) -> None:
        self._standing, self._replica_name = standing, replica_name
        self._protected: tuple[os.stat_result, str] | None = None  # a file, and its later label

    def protect(self, path: str | os.PathLike[str], version: ModelVersion) -> None:
        """The run has rejected the model of this checkpoint, so a save must move the file aside."""
        label = f"{version.run_id}-step-{version.step}"
        with contextlib.suppress(OSError):
            self._protected = os.stat(path), label
        _log.warning(
            "the run keeps its own model, because %s is of another run or was trained alone (run "
            "%s, step %d). A save there moves it to %s. To go on from it, start a new job with "
            "this replica among the first",
            *(path, version.run_id, version.step, _beside(path, label)),
        )

    def save(self, path: str | os.PathLike[str], model: Any, state: Any, course: Any) -> None:
        version, since = self._standing.version(), self._standing.replaces_until()
        rest = Checkpoint(version, state, course)
        self._move_protected(path)
        if write_checkpoint(path, model, rest, since) or version.is_agreed:
            return
        text = f"{os.fspath(path)} stays as it is: another replica has saved a later step there"
        if version.steps_outside(version.run_id):
            own = _beside(path, f"alone-{self._replica_name}")
            write_checkpoint(own, model, rest, since)
            text += f". This one has lost the run in step {version.shared_step}, and saves to {own}"
        _log.warning("%s", text)

    def _move_protected(self, path: str | os.PathLike[str]) -> None:
        if self._protected is None or not os.path.exists(path):
            return
        (before, label), now = self._protected, os.stat(path)
        if os.path.samestat(before, now) and before.st_mtime_ns == now.st_mtime_ns:
            # A link to a file is the user's, and one to a folder of shards is the checkpoint.
            found = os.path.realpath(path) if os.path.isfile(path) else path
            os.replace(found, _beside(found, label))


def _beside(path: str | os.PathLike[str], label: str) -> str:
    safe = urllib.parse.quote(label.replace("/", "-"))[-_LABEL_LENGTH_MAX:]
    return f"{os.fspath(path).rstrip('/')}.{safe}"
