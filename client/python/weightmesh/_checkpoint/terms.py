"""Refuses at the start what would otherwise fail after minutes of training."""

from __future__ import annotations

import contextlib
import os
import secrets
from pathlib import Path
from typing import Any, NamedTuple

from .cancellation import Cancellation
from .files import new_draft
from .format import URL_CURE, refuse_shards_at_url
from .places import Place, locate, resolved
from .spares import local_copies
from .url import Url

_EVERY_SECONDS = 600
_TRIAL = b"weightmesh tries whether it can write a checkpoint here\n"
_DISK_CURE = (
    "Name a writable folder with room, in which files can be renamed. In place of a bucket's "
    "mount, name its URL, such as s3://bucket/run.pt"
)
_SHARDS_CURE = "Name a writable folder with room, which allows renaming and symbolic links"


class Terms(NamedTuple):
    path: Place
    every_seconds: float
    has_interval: bool  # the user has chosen `every_seconds`
    frozen: bool | None  # as for Mesh.save


def check_terms(path: Any, every: Any, frozen: bool | None, is_sharded: bool) -> Terms | None:
    """Takes the arguments of Mesh. Raises ValueError and TypeError."""
    has_interval, every = every is not None, _EVERY_SECONDS if every is None else every
    if isinstance(every, bool) or not hasattr(every, "__float__") or not every >= 0:
        raise ValueError(f"checkpoint_every is {every!r}; it must be seconds, 0 or more")
    if path is None:
        return None
    if not isinstance(path, (str, os.PathLike)):
        raise TypeError(f"checkpoint is {path!r}; it must be a path, such as 'run.pt'")
    place, cure = locate(path), URL_CURE
    if is_sharded:
        refuse_shards_at_url(place)
    if not isinstance(place, Url):
        folder = os.path.dirname(os.path.realpath(place))
        if not os.path.isdir(folder):
            raise ValueError(f"the checkpoint {path} has no folder: make or mount {folder} first")
        place, cure = place.absolute(), _SHARDS_CURE if is_sharded else _DISK_CURE
    try:
        _try_write(resolved(place), is_sharded)
    except OSError as error:
        cause = error.strerror or error
        cure += "".join(f". Its last model is safe in {copy}" for copy in local_copies(place))
        raise ValueError(f"the checkpoint {place} cannot be written: {cause}. {cure}") from None
    return Terms(place, float(every), has_interval, frozen)


def _try_write(place: Place, is_sharded: bool) -> None:
    trial = place.with_name(f".weightmesh-trial-{secrets.token_hex(6)}")
    with contextlib.closing(new_draft(trial, Cancellation())) as draft:
        draft.write(_TRIAL)
        draft.commit(lambda: True)
    try:
        if trial.read_bytes() != _TRIAL:
            raise OSError("a trial file has come back with other content")
    finally:
        trial.unlink()
    if is_sharded and isinstance(trial, Path):
        trial.symlink_to(place.name)
        trial.unlink()
