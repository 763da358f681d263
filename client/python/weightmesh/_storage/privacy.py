"""Chooses the permissions of a checkpoint, so that it is as private as the one before it.

The user names one path for the checkpoint, but a write may go elsewhere: to a sibling such as
`NAME.quantized`, or to a local copy if the path refuses it. None stands for the default
permissions, which the first checkpoint at a path gets.
"""

from __future__ import annotations

import contextlib
import re
from pathlib import Path

from .._base.permissions import PRIVATE_FILE, PRIVATE_FOLDER, Permissions, narrowest
from .locations import Location, local_locations


def permissions_for(target: Path, named: Location, is_folder: bool = False) -> Permissions | None:
    """The permissions for a write to `target`, of the checkpoint that the user has `named`."""
    # A bucket or a closed folder may be what protects the original, and only this user's next
    # start reads the copy.
    if not isinstance(named, Path) or target.name == local_locations(named)[0].name:
        return PRIVATE_FOLDER if is_folder else PRIVATE_FILE
    originals = [each for each in (target, _predecessor(named)) if each.is_dir() == is_folder]
    found = narrowest(*map(Permissions.of, originals))
    # Beside a symbolic link, a sibling is outside the folder that protects the link's target.
    if found and not is_folder and target.parent != named.resolve().parent:
        return found.for_owner_only()
    return found


def permissions_of_shards(named: Path) -> Permissions | None:
    """The permissions for the files within a sharded checkpoint."""
    with contextlib.suppress(OSError):
        return narrowest(*map(Permissions.of, _predecessor(named).iterdir()))
    return None


def _predecessor(named: Path) -> Path:
    """The checkpoint at `named`, or else the last one that was moved aside from there."""
    if named.exists():
        return named
    path = named.resolve()
    # These are the names that overwrite_guard.py gives. A rename sets a file's ctime.
    moved = re.compile(rf"{re.escape(path.name)}\.(unusable|.*-step-\d+)(-\d+)?")
    with contextlib.suppress(OSError):
        earlier = (each for each in path.parent.iterdir() if moved.fullmatch(each.name))
        return max(earlier, key=lambda each: each.lstat().st_ctime_ns, default=named)
    return named
