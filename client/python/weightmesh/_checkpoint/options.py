"""Validates the checkpoint arguments of Mesh, including a trial write to the path.

A wrong path or missing permission then fails at the start, not at the first checkpoint after
minutes of training.
"""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path
from typing import Any, NamedTuple

from .._storage.cancellation import Cancellation
from .._storage.files import new_draft
from .._storage.format import URL_ADVICE, refuse_shards_at_url
from .._storage.locations import Location, locate, resolved
from .._storage.url import Url
from .fallbacks import local_copies

# The default of `checkpoint_every`. It bounds the training that is lost if all machines fail, while
# a shorter interval costs more snapshots and upload traffic.
_EVERY_SECONDS = 600
_TRIAL = b"weightmesh tries whether it can write a checkpoint here\n"
_DISK_ADVICE = (
    "Name a writable folder with room, in which files can be renamed. In place of a bucket's "
    "mount, name its URL, such as s3://bucket/run.pt"
)
_SHARDS_ADVICE = "Name a writable folder with room, which allows renaming and symbolic links"


class CheckpointOptions(NamedTuple):
    """The validated arguments `checkpoint`, `checkpoint_every` and `checkpoint_frozen`."""

    path: Location
    every_seconds: float
    has_interval: bool  # the user has chosen `every_seconds`
    frozen: bool | None  # whether to store frozen parameters; None stores them, with a warning


def check_checkpoint_options(
    path: object, every: Any, frozen: bool | None, is_sharded: bool
) -> CheckpointOptions | None:
    """Returns None without a `path`. Raises ValueError or TypeError, with advice for the user.

    `is_sharded` says that the model uses FSDP2, whose checkpoint is a folder behind a symbolic
    link.
    """
    has_interval = every is not None
    every = every if has_interval else _EVERY_SECONDS
    is_number = hasattr(every, "__float__") and not isinstance(every, bool)
    if not is_number or not every >= 0:  # this form also refuses NaN
        raise ValueError(f"checkpoint_every is {every!r}; it must be seconds, 0 or more")
    if path is None:
        return None
    if not isinstance(path, (str, os.PathLike)):
        raise TypeError(f"checkpoint is {path!r}; it must be a path, such as 'run.pt'")
    location = locate(path)
    advice = URL_ADVICE
    if is_sharded:
        refuse_shards_at_url(location)
    if not isinstance(location, Url):
        folder = os.path.dirname(os.path.realpath(location))
        if not os.path.isdir(folder):
            raise ValueError(f"the checkpoint {path} has no folder: make or mount {folder} first")
        location = location.absolute()
        advice = _SHARDS_ADVICE if is_sharded else _DISK_ADVICE
    try:
        _try_write(resolved(location), is_sharded)
    except OSError as error:
        cause = error.strerror or error
        # An earlier start may have saved to a local disk, because this path failed then, too.
        advice += "".join(f". Its last model is safe in {copy}" for copy in local_copies(location))
        raise ValueError(
            f"the checkpoint {location} cannot be written: {cause}. {advice}"
        ) from None
    return CheckpointOptions(location, float(every), has_interval, frozen)


def _try_write(location: Location, is_sharded: bool) -> None:
    """Does with a small file what a checkpoint will do: write, rename, read, delete and link."""
    trial = location.with_name(f".weightmesh-trial-{secrets.token_hex(6)}")
    with contextlib.closing(new_draft(trial, trial, Cancellation())) as draft:
        draft.write(_TRIAL)
        draft.commit(lambda: True)
    try:
        if trial.read_bytes() != _TRIAL:
            raise OSError("a test file was read back with different content")
    finally:
        trial.unlink()
    if is_sharded and isinstance(trial, Path):
        trial.symlink_to(location.name)
        trial.unlink()
