"""The types that describe a checkpoint, and the checks that all storage formats share.

An *entry* is a top-level key of a checkpoint, such as "step", "model" or "state". The writers and
readers of files and folders use this module to convert between entries and typed values, and to
build the errors for files that are damaged or belong to another model.

Several *replicas* of a model train together in a *run*, and may write to the same path. A *job* is
one training across all its runs. A ModelVersion names the run and the step, and ranks two models.

A write uses `make_entries`. A read uses `read_header`, `restore_entries` and `check_model`, in that
order.
"""

from __future__ import annotations

import contextlib
import json
import os
import time
from typing import Any, Callable, NamedTuple
from collections.abc import Container, Iterator, Mapping

from .._base.job import Job
from .._base.model_version import ModelVersion
from .._base.secrets import without_url_secrets
from .._values.extra_state import EXTRA
from .._values.values import Simplifier, restore
from .cancellation import Cancellation
from .locations import Location

FORMAT = 1  # the format number that this release writes, and the highest that it reads
HEADER = ("format", *ModelVersion._fields, "job")  # these can be read without the tensors
MODEL = ".model"  # the key in "state" for the model's metadata: see contents.py


class Checkpoint(NamedTuple):
    """Everything in a checkpoint except the weights."""

    version: ModelVersion
    state: dict[str, Any]  # the state_dicts of optimizers, schedulers and the like, by name
    course: dict[str, Any] | None = None  # the state of the schedule by which replicas sync
    job: Job | None = None  # None in files of release 0.5 or older
    saved_at: float = 0.0  # time.time() of the write; only set by a read, and if there is a job


class Header(NamedTuple):
    """The metadata of a checkpoint, which can be read without loading any tensor."""

    version: ModelVersion
    job: Job
    saved_at: float  # as time.time() of the machine that has written it


class Saved(NamedTuple):
    """The result of a write, as it is shown to the user. `path` contains no credentials."""

    step: int
    path: str

    @staticmethod
    def at(step: int, path: str) -> Saved:
        """Makes `path` absolute, or removes the credentials if it is a URL."""
        return Saved(step, without_url_secrets(path) if "://" in path else os.path.abspath(path))


class ReplacePolicy(NamedTuple):
    """Says when a write may replace the file that is already at its path."""

    # A time.time(). A file of the same run is kept if it was written after this moment and has a
    # later version.
    since: float
    before_replace: Callable[[Location], None] = lambda _: None  # may move the old file aside
    cancellation: Cancellation = Cancellation()

    def is_allowed(self, path: Location, is_superseded: bool) -> bool:
        """The last check before the file is replaced. If it passes, calls `before_replace`.

        `is_superseded` says that the file must be kept by the rule of `since`. Raises Cancelled if
        the write was cancelled.
        """
        self.cancellation.commit()
        if not is_superseded:
            self.before_replace(path)
        return not is_superseded


# A prepared write. It returns whether it has replaced the file at the given location.
Write = Callable[[Location, ReplacePolicy], bool]


class UnfitCheckpoint(ValueError):
    """A checkpoint cannot be used. The message has its path, the cause and the fix."""


class FatalCheckpoint(UnfitCheckpoint):
    """An error that ends the replica, even if the other replicas have usable checkpoints."""


def make_entries(
    weights: Mapping[str, object], rest: Checkpoint, simplifier: Simplifier
) -> dict[str, Any]:
    """Builds the entries to store. `simplifier` converts their values to plain data.

    It records the original types under "types", so that `restore_entries` can undo that.
    """
    entries = {"format": FORMAT, **rest.version._asdict()}
    # Stored only if true: the weights descend from an 8-bit copy of the model.
    if not rest.version.is_quantized:
        del entries["is_quantized"]
    entries["model"] = simplifier.simplify(dict(weights), "model")
    entries["state"] = simplifier.simplify(rest.state, "state")
    if rest.course is not None:
        entries["course"] = json.dumps(rest.course)
    if rest.job is not None:
        entries["job"] = json.dumps([rest.job.number, rest.job.start_over, time.time()])
    if simplifier.types:
        entries["types"] = simplifier.types
    return entries


def restore_entries(entries: Mapping[str, Any]) -> tuple[dict[str, Any], Checkpoint]:
    """The inverse of make_entries. Returns the weights and everything else."""
    weights, state = restore([entries["model"], entries["state"]], entries.get("types", {}))
    course = json.loads(entries.get("course", "null"))
    return dict(weights), Checkpoint(_version(entries), dict(state), course, *_job(entries))


def read_header(path: Location, entries: object) -> ModelVersion:
    """Returns the version. Raises UnfitCheckpoint for a foreign file or a later format."""
    if not isinstance(entries, Mapping) or not isinstance(entries.get("format"), int):
        raise foreign(path, "it has no format number")
    if entries["format"] > FORMAT:
        raise FatalCheckpoint(
            f"the checkpoint {path} has format {entries['format']}, and this release of weightmesh "
            f"reads formats up to {FORMAT}. Install a later release"
        )
    run_id, step = entries.get("run_id"), entries.get("step")
    if not isinstance(run_id, str) or not isinstance(step, int) or step < 0:
        raise foreign(path, "it has no run_id or no step")
    return _version(entries)


def whole_header(path: Location, entries: Any, changed_at: float) -> Header:
    """Like read_header, with the job and time. Old files lack a time, so `changed_at` is used."""
    version = read_header(path, entries)
    job, saved_at = _job(entries)
    return Header(version, job or Job.of_run(version.run_id), saved_at or changed_at)


def _job(entries: Mapping[str, Any]) -> tuple[Job | None, float]:
    """The job and the time of the write, or (None, 0.0) for a file that is too old to have them."""
    if "job" not in entries:
        return None, 0.0
    number, start_over, saved_at, *_ = json.loads(entries["job"])
    return Job(int(number), str(start_over)), float(saved_at)


def _version(entries: Mapping[str, Any]) -> ModelVersion:
    step = entries["step"]
    return ModelVersion(
        entries["run_id"],
        # The last step that the replica took together with its run. Later ones were alone.
        shared_step=int(entries.get("shared_step", step)),
        step=step,
        # The weights are the result of a global average.
        is_agreed=bool(entries.get("is_agreed")),
        is_quantized=bool(entries.get("is_quantized")),
    )


def check_model(
    path: Location, saved: Mapping[str, Any], own: Mapping[str, Any], grown: Container[str] = ()
) -> None:
    """Raises UnfitCheckpoint unless the `saved` and `own` state_dicts have equal keys and shapes.

    The shapes of extra state and of the entries named in `grown` may differ.
    """
    faults = [f"it lacks {name}" for name in own if name not in saved]
    for name, value in saved.items():
        if name not in own:
            faults.append(f"it has {name}, which the model lacks")
        elif _shape(value) != _shape(own[name]) and not (name.endswith(EXTRA) or name in grown):
            faults.append(f"its {name} has shape {_shape(value)}, not {_shape(own[name])}")
    if faults:
        more = f" (the first of {len(faults)} differences)" if len(faults) > 1 else ""
        raise UnfitCheckpoint(
            f"the checkpoint {path} is of another model: {faults[0]}{more}. Build the model that "
            "it was saved from, or name another path"
        )


def foreign(path: Location, cause: str) -> UnfitCheckpoint:
    """The error for a file that weightmesh has not written."""
    return UnfitCheckpoint(
        f"{path} is not a checkpoint of Mesh.save for this kind of model: {cause}. Name another "
        "path. To start from its weights, load them yourself before you create the Mesh"
    )


def damaged(path: Location, cause: str) -> UnfitCheckpoint:
    """The error for a checkpoint that is truncated or corrupt."""
    return UnfitCheckpoint(
        f"the checkpoint {path} is damaged: {cause}. Another replica's file can take its place"
    )


@contextlib.contextmanager
def parsing(path: Location) -> Iterator[None]:
    """Reports errors in the block as a damaged file. zip, pickle and JSON raise many types."""
    try:
        yield
    except (UnfitCheckpoint, PermissionError):
        raise
    except MemoryError as error:  # the file may be intact, so it must not be set aside as damaged
        raise MemoryError(f"there is not enough memory to read the checkpoint {path}") from error
    except Exception as error:
        raise damaged(path, f"{type(error).__name__}: {error}") from error


def _shape(value: object) -> tuple[int, ...] | None:
    return tuple(value.shape) if hasattr(value, "shape") else None
