"""Lets the ModelCheckpoint callbacks of several Lightning Trainers share one folder.

Those Trainers, the *replicas*, train one model together. Each would otherwise write the same files,
and delete those that another considers the best. With SharedFolder only one replica does each save.
It leaves *notes* with its ModelCheckpoint's bookkeeping, such as the best score, and the other
replicas copy them into their own. A ModelCheckpoint is called a *saver* here.

SharedFolder.save(kind, version, write, follow) takes the folder's lock. If another replica has made
the last save of that kind, follow() gets its notes. Then write() runs, unless that save has our
version or a later one. It returns whether write() has run. `ranks` are this Trainer's processes.
"""

from __future__ import annotations

import contextlib
import functools
import math
import os
from typing import TYPE_CHECKING, Any, Callable

import torch

from .._base.model_version import ModelVersion
from .._ranks.ranks import Ranks
from ._lightning_permissions import keeping_permissions
from ._shared_folder import Notes, SharedFolder

if TYPE_CHECKING:
    import lightning.pytorch as pl

# ModelCheckpoint's methods that write and delete files, and the attributes that each updates.
_NOTED = {
    "_save_topk_checkpoint": (
        *("best_k_models", "best_model_path", "best_model_score"),
        *("kth_best_model_path", "kth_value", "_last_checkpoint_saved"),
    ),
    "_save_last_checkpoint": ("last_model_path",),
}


class SharedSaver:
    """Replaces those methods of the ModelCheckpoint `saver`, from `begin` until `release`.

    version() returns the version of the model that would be saved now.
    """

    def __init__(self, saver: Any, ranks: Ranks, version: Callable[[], ModelVersion]) -> None:
        self._saver, self._version = saver, version
        self._folder = SharedFolder(saver.dirpath, ranks)

    def begin(self) -> None:
        """Wraps the saver's methods. Call it once this replica has joined the run."""
        # From here on the folder ignores the saves of earlier jobs.
        self._folder.begin(self._version().step)
        for name in _NOTED:
            method = getattr(self._saver, name)
            setattr(self._saver, name, functools.partial(self._save, name, method))

    def release(self) -> None:
        """Gives the saver its original methods back."""
        for name in _NOTED:
            vars(self._saver).pop(name, None)

    def save_as(self, path: str, write: Callable[[], object]) -> None:
        """Runs write() for an extra checkpoint, which `saver` does not track, on one replica."""

        def write_without_notes() -> Notes:
            write()
            return {}

        self._folder.save(os.path.basename(path), self._version(), write_without_notes)

    def _save(
        self,
        name: str,
        method: Callable[..., None],
        trainer: pl.Trainer,
        metrics: dict[str, torch.Tensor],
    ) -> None:
        """Runs the original `method`, or takes over the notes of the replica that has run it."""
        saver = self._saver

        def note() -> Notes:
            relative = functools.partial(os.path.relpath, start=saver.dirpath)
            return {key: _convert(getattr(saver, key), float, relative) for key in _NOTED[name]}

        def write() -> Notes | None:
            """Saves, and returns the new notes, or None if the method has found nothing to save."""
            before = note(), saver._last_global_step_saved
            with keeping_permissions(trainer):
                method(trainer, metrics)
            has_changed = (note(), saver._last_global_step_saved) != before
            # The file `last.ckpt` keeps its name, so a save of it may change no attribute.
            has_saved_last = name == "_save_last_checkpoint" and saver.save_last
            return note() if has_saved_last or has_changed else None

        def follow(notes: Notes) -> None:
            score = functools.partial(torch.tensor, device=trainer.lightning_module.device)
            absolute = functools.partial(os.path.join, saver.dirpath)
            for key in _NOTED[name]:
                setattr(saver, key, _convert(notes[key], score, absolute))

        has_written = self._folder.save(f"{saver.state_key} {name}", self._version(), write, follow)
        if not has_written:  # a peer has saved this step, so the saver must count it as done
            saver._last_global_step_saved = trainer.global_step
            saver._last_checkpoint_saved = saver._last_checkpoint_saved or saver.last_model_path


def forget_checkpoints(saver: pl.callbacks.ModelCheckpoint) -> None:
    """Resets a ModelCheckpoint, so that it neither compares with its old files nor deletes them."""
    saver.best_k_models, saver.best_model_score, saver.current_score = {}, None, None
    saver.best_model_path = saver.kth_best_model_path = saver.last_model_path = ""
    saver.kth_value = torch.tensor(math.inf if saver.mode == "min" else -math.inf)


def move_aside(path: str, known: os.stat_result, subfolder: str) -> None:
    """Moves the file into `subfolder`, unless it has changed since its status was `known`."""
    with contextlib.suppress(FileNotFoundError):  # another replica has moved it
        now = os.stat(path)
        if os.path.samestat(now, known) and now.st_mtime_ns == known.st_mtime_ns:
            folder, name = os.path.split(path)
            os.renames(path, os.path.join(folder, subfolder, name))


def _convert(value: object, score: Callable[[Any], object], path: Callable[[str], str]) -> object:
    """Converts the scores and paths in an attribute, to or from their form in the notes.

    In the notes, scores are floats instead of tensors. Paths are relative, because another machine
    may have mounted the folder elsewhere.
    """
    if isinstance(value, dict):
        return {_convert(file, score, path): score(each) for file, each in value.items()}
    if isinstance(value, str):
        return value and os.path.normpath(path(value))
    return score(value) if isinstance(value, (float, torch.Tensor)) else value
