"""A small hidden file beside a checkpoint that tells its step, and the state of the sync schedule.

The SaveRecord has the same facts, but lies in the working folder. A checkpoint in a bucket or on a
mounted volume outlives that folder, as when a service replaces all spot machines of a job. So a
checkpoint outside the working folder gets this note, whose JSON is {file name: [step, course]}.

The note is optional. So every failure is ignored, including those of a store's own exception types.
"""

from __future__ import annotations

import contextlib
import json
import os
import secrets
from pathlib import Path
from typing import Any
from collections.abc import Iterable

from ..._base.folder import write_json
from .save_record import Course, ScriptSave

_NAME = ".weightmesh-steps"


def write_note(saves: Iterable[ScriptSave], checkpoint: str, store: Any = None) -> None:
    """Notes those `saves` that lie beside the file `checkpoint`.

    If that is a URL, `store` is its file system from fsspec.
    """
    folder = os.path.dirname(checkpoint)
    note = {
        os.path.basename(name): [save.step, save.course]
        for save in saves
        for name in save.files
        if os.path.dirname(name) == folder
    }
    with contextlib.suppress(Exception):
        if store is None:
            write_json(Path(folder, _NAME), note, secrets.randbits(32))
        else:
            store.pipe_file(f"{folder}/{_NAME}", json.dumps(note).encode())


def read_note(checkpoint: str, store: Any = None) -> tuple[int, Course | None] | None:
    """The step and the course of the file `checkpoint`, or None if no note has them."""
    folder, name = os.path.split(checkpoint)
    with contextlib.suppress(Exception):
        text = store.cat_file(f"{folder}/{_NAME}") if store else Path(folder, _NAME).read_bytes()
        step, course = json.loads(text)[name]
        return int(step), course
    return None
