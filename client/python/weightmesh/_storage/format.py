"""The checkpoint format, and the functions that write and read it for any kind of model.

A checkpoint is written by one *replica*, a copy of the model in a training *run* on several
machines. A *job* is the whole training, across restarts. `state` is the argument of
weightmesh.Mesh, whose *parts* are objects such as the optimizer.

Format 1. Every later release must read it; tests/stored/samples holds samples. A checkpoint has
these entries:

  format  1. A release refuses a higher number.
  run_id  the run that wrote it.
  step    the steps that the run had done.
  shared_step, is_agreed
          the last step that the replica took together with its run, and whether the weights are
          the result of a global average: see _base/model_version.py. If they are missing, they
          count as `step` and False.
  is_quantized
          only if true: the replica has trained from an 8-bit copy of the global model.
  job     a JSON list: the number of the job (_base/job.py), the name by which it has started over,
          and the time of the write. Files of release 0.5 or older lack it.
  model   the model's state_dict.
  state   for each name of Mesh's `state`, that part's state_dict. Only if needed, it also has:
          ".notes.NAME"  where that part had functions and classes: see _values/objects.py.
          ".model"       "notes": the same for the model. "hidden": trained parameters that its
                         state_dict lacks. "base": a checksum for each entry that `model` leaves
                         out, because the script builds it again.
          ".schedules"   "owed": the name and Schedule.dump of each scheduler that is a step behind.
                         "epochs": the names of the schedulers that step once per epoch.
                         "passed": the step at which the last loop ended, and the names of the
                         schedulers that have stepped for that end. It can lie after `step`.
          ".settings"    the optimizers and schedulers as the script has built them: see
                         _state/settings.py.
          ".shared"      True: the data loaders are those of one of several writers of the file.
  types   only if needed. `model` and `state` hold nothing but None, bool, int, float, str, list,
          tuple, dict and tensors. Any other value is stored as the nearest of these, and `types`
          says what it was: see _values/values.py.
  course  only with local steps: the state of the sync schedule as JSON, such as its warm-up.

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

import contextlib
from typing import Any, Callable
from collections.abc import Iterator, Mapping

from .._base.model_version import ModelVersion
from .._base.types import Model
from .capture import Capture
from .entries import Checkpoint, FatalCheckpoint, Header, ReplacePolicy, UnfitCheckpoint, Write
from .files import ArrayFile, ZipCheckpoint
from .locations import Location, LocationLike, locate
from .url import StoreError, Url

URL_ADVICE = (
    "Check the network and the endpoint, that the bucket exists, and that the keys may list, read, "
    "write and delete there"
)
_DISK_ADVICE = "Its folder must be writable, and have room for two checkpoints"


def write_checkpoint(path: LocationLike, model: Model, rest: Checkpoint, since: float) -> bool:
    """Replaces the checkpoint at `path`. Several processes may do so at once.

    `model` is an unwrapped torch.nn.Module, or a mapping from names to NumPy arrays, and `rest` has
    the other entries. Under FSDP2 all ranks call this, and get the same result. They must all see
    the folder.

    Returns False and keeps the checkpoint if another replica is ahead: the checkpoint has a later
    version of the same run, and was written after `since`, a value of time.time().

    Raises ValueError for diverged weights, TypeError if the state holds what cannot be stored, and
    OSError if the disk refuses. The earlier checkpoint then stays.
    """
    location = locate(path)
    with explaining_write_errors(location):
        return prepare_checkpoint(location, model, rest, Capture())(location, ReplacePolicy(since))


def prepare_checkpoint(path: Location, model: Model, rest: Checkpoint, capture: Capture) -> Write:
    """Takes the snapshot for write_checkpoint, and returns the function that writes it.

    If `capture` makes copies, the training may continue before that function is called, and this
    call may raise NoRoom.
    """
    write: Write = _storage(model, path).prepare(path, rest, capture)
    return write


@contextlib.contextmanager
def explaining_write_errors(path: Location) -> Iterator[None]:
    """Adds the checkpoint's path and advice for the user to any OSError in the block."""
    try:
        yield
    except OSError as error:
        text = (
            f"cannot write the checkpoint {path}: {error.strerror or error}. An earlier one there "
            f"is unchanged. {URL_ADVICE if isinstance(path, Url) else _DISK_ADVICE}"
        )
        raise (OSError(error.errno, text) if error.errno else OSError(text)) from error


@contextlib.contextmanager
def reading(path: Location) -> Iterator[None]:
    """Makes a store's failure fatal. Treating it as a missing file would restart from step 0."""
    try:
        yield
    except StoreError as error:
        raise FatalCheckpoint(f"cannot read the checkpoint {path}: {error}. {URL_ADVICE}") from None


def stored_version(path: Location, model: Model) -> ModelVersion | None:
    """Reads no tensor. None if no checkpoint is at `path`. Under FSDP2 all ranks call this."""
    version: ModelVersion | None = _storage(model, path).version(path)
    return version


def header_reader(model: Model) -> Callable[[Location], Header]:
    """Returns a function that reads the header of a checkpoint for this kind of model.

    That function is not a collective call, and any thread may use it. It raises ValueError and
    OSError.
    """
    peek: Callable[[Location], Header] = _kind(model).header
    return peek


def find_header(peek: Callable[[Location], Header], path: Location) -> Header | None:
    """None if no checkpoint is there. `peek` is a header_reader. Raises StoreError."""
    try:
        return peek(path)
    except StoreError:
        raise
    except (UnfitCheckpoint, OSError):
        return None


def read_checkpoint(path: LocationLike, model: Model) -> Checkpoint | None:
    """Loads the weights into `model`, in place. Returns None if nothing is at `path`.

    Under FSDP2 all ranks call this. The state's tensors are on the CPU, but DTensors are sharded
    over the model's devices.

    Raises ValueError if the checkpoint is damaged, foreign, of a later format or of another model.
    The model is then unchanged.
    """
    location = locate(path)
    with reading(location):
        found: Checkpoint | None = _storage(model, location).read(location)
    return found


def refuse_shards_at_url(path: Location) -> None:
    """Raises ValueError if `path`, the checkpoint of a sharded model, is a URL."""
    if isinstance(path, Url):
        raise ValueError(
            f"under FSDP2 a checkpoint is a folder, so it cannot be at {path}. Name a folder that "
            "the ranks share"
        )


def _storage(model: Model, path: Location) -> Any:
    """The object that saves and loads this model: an instance of `_kind(model)`."""
    kind = _kind(model)
    if not issubclass(kind, ZipCheckpoint):
        refuse_shards_at_url(path)
    return kind(model)


def _kind(model: object) -> Any:
    """The class that stores this model in one of the three ways above."""
    if isinstance(model, Mapping):
        return ArrayFile
    from .._model.sharded_module import is_sharded  # these need PyTorch
    from .module import ModuleFile

    if not is_sharded(model):
        return ModuleFile
    from .shards import ShardFolder

    return ShardFolder
