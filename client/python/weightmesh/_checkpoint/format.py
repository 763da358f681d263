"""Checkpoints: a model, its step and its state, written all or nothing.

Format 1. Every later release must read it; tests/python/checkpoints holds samples. A checkpoint has
these entries:

  format  1. A release refuses a higher number.
  run_id  the run that wrote it.
  step    the steps that the run had done.
  shared_step, is_agreed
          how much of the run's training the model has: see _standing.py. They may be missing, and
          then count as `step` and False.
  job     a JSON list: the number of the job (_job.py), the name by which it has started over, and
          the time of the write. Files of release 0.5 or older lack it.
  model   the model's state_dict.
  state   for each name of Mesh's `state`, that part's state_dict. Only if needed, it also has:
          ".notes.NAME"  where that part had functions and classes: see _state/objects.py.
          ".model"       "notes": the same for the model. "hidden": trained parameters that its
                         state_dict lacks. "base": a checksum for each entry that `model` leaves
                         out, because the script builds it again.
          ".schedules"   "owed": the name and Schedule.dump of each scheduler that lacks a step.
                         "epochs": the names of those that move once in each epoch.
                         "passed": the last stop of a loop, and the names of those that have
                         moved for it. That stop can lie after `step`.
          ".settings"    the optimizers and schedulers as the script has built them: see
                         _state/settings.py.
          ".shared"      True: the data loaders are those of one of several writers of the file.
  types   only if needed. `model` and `state` hold nothing but None, bool, int, float, str, list,
          tuple, dict and tensors. Any other value is stored as the nearest of these, and `types`
          says what it was: see _state/values.py.
  course  only with local steps: a JSON text with what the run has learnt, such as its warm-up.

They are stored in one of three ways:

  A module: one dictionary, written by torch.save, with all tensors on the CPU. `torch.load(path)`
    reads it.
  NumPy arrays: an .npz archive. `numpy.load(path)` reads it. It has "format", "run_id", "step",
    "model.NAME" for each array, and "state.PATH" for each array of the state. "outline" is a JSON
    text with all entries, in which a name stands for each array.
  A module under FSDP2: a symbolic link to a folder of torch.distributed.checkpoint beside it.
    `dcp.load({"model": model.state_dict()}, checkpoint_id=path)` reads it, with any number of
    ranks. The folder also holds weightmesh.json. Its first line is the CRC-32 of the second one.
    The second has "format", "run_id", "step", "outline", and in "files" each other file's CRC-32.
"""

from __future__ import annotations

import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, Mapping

from .._standing import ModelVersion
from .entries import Checkpoint, Header, Replacing
from .files import ArrayFile, ZipCheckpoint

if TYPE_CHECKING:
    from .shards import ShardFolder


def write_checkpoint(
    path: str | os.PathLike[str], model: Any, rest: Checkpoint, since: float
) -> bool:
    """Replaces the checkpoint at `path`. Several processes may do so at once.

    `model` is an unwrapped torch.nn.Module, or a mapping from names to NumPy arrays. Under FSDP2
    all ranks call this, and get the same result. They must all see the folder.

    Returns False and keeps the checkpoint if another replica is ahead: the checkpoint has a later
    version of the same run, and was written after `since`, a value of time.time().

    Raises ValueError if a weight is NaN, TypeError if the state holds what cannot be stored, and
    OSError if the disk refuses. The earlier checkpoint then stays.
    """
    return prepare_checkpoint(path, model, rest, copies=False)(path, Replacing(since))


def prepare_checkpoint(
    path: str | os.PathLike[str], model: Any, rest: Checkpoint, copies: bool
) -> Callable[[str | os.PathLike[str], Replacing], bool]:
    """The part of write_checkpoint that reads the model. The result does the rest, for any path.
    With `copies` model and state may change before that, except under FSDP2."""
    prepared = _storage(model).prepare(Path(path), rest, copies)

    def write(target: str | os.PathLike[str], terms: Replacing) -> bool:
        try:
            return prepared(Path(target), terms)
        except OSError as error:
            text = (
                f"cannot write the checkpoint {os.fspath(target)}: {error.strerror or error}. An "
                "earlier one there is unchanged. Its folder must be writable, and have room for a "
                "second one"
            )
            raise (OSError(error.errno, text) if error.errno else OSError(text)) from error

    return write


def stored_version(path: str | os.PathLike[str], model: Any) -> ModelVersion | None:
    """Reads no tensor. None if no checkpoint is at `path`. Under FSDP2 all ranks call this."""
    return _storage(model).version(Path(path))


def header_reader(model: Any) -> Callable[[Path], Header]:
    """The result reads no tensor, and any thread of one rank may call it. It raises ValueError and
    OSError."""
    return _kind(model).header


def read_checkpoint(path: str | os.PathLike[str], model: Any) -> Checkpoint | None:
    """Loads the weights into `model`, in place. Returns None if nothing is at `path`.

    Under FSDP2 all ranks call this. The state's tensors are on the CPU, but DTensors are sharded
    over the model's devices.

    Raises ValueError if the checkpoint is damaged, foreign, of a later format or of another model.
    The model is then unchanged.
    """
    return _storage(model).read(Path(path))


def _storage(model: Any) -> ZipCheckpoint | ShardFolder:
    return _kind(model)(model)


def _kind(model: Any) -> type[ZipCheckpoint] | type[ShardFolder]:
    if isinstance(model, Mapping):
        return ArrayFile
    from .._model.sharded_module import is_sharded  # these need PyTorch
    from .module import ModuleFile

    if not is_sharded(model):
        return ModuleFile
    from .shards import ShardFolder

    return ShardFolder
