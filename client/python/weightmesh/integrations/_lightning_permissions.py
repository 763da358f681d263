"""Keeps a Lightning checkpoint as private as the file that it replaces.

Lightning replaces a file such as `last.ckpt` by one with default permissions. So during the saves
that weightmesh starts or coordinates, it writes into a closed folder instead. There the new file
gets the permissions of the old one, and then takes its place.
"""

from __future__ import annotations

import contextlib
import os
import tempfile
from pathlib import Path
from typing import Any
from collections.abc import Iterator

from .._base.permissions import Permissions


@contextlib.contextmanager
def keeping_permissions(trainer: Any) -> Iterator[None]:
    """Applies to the saves in the block. Only the default plugin is known to write one file."""
    plugin = trainer.strategy.checkpoint_io
    if type(plugin).__name__ != "TorchCheckpointIO" or "save_checkpoint" in vars(plugin):
        yield
        return
    write = plugin.save_checkpoint

    def save_checkpoint(checkpoint: object, path: str, *more: object, **named: object) -> None:
        permissions = Permissions.of(Path(path)) if os.path.isfile(path) else None
        if permissions is None:
            write(checkpoint, path, *more, **named)
            return
        with tempfile.TemporaryDirectory(prefix=".weightmesh-", dir=Path(path).parent) as folder:
            draft = Path(folder, "draft")
            write(checkpoint, str(draft), *more, **named)
            permissions.apply(draft)
            draft.replace(path)

    plugin.save_checkpoint = save_checkpoint
    try:
        yield
    finally:
        del plugin.save_checkpoint
