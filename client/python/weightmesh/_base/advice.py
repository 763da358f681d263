"""Marks the warnings whose advice is to change a call or an argument of weightmesh.Mesh.

A script under `weightmesh run --ddp` is plain PyTorch, and the Mesh is created for it. Its author
could not follow such advice. So the code that logs it adds a mark to the log record, and the
package `ddp` filters out the records with that mark.
"""

from __future__ import annotations

import logging

ABOUT_MESH_CALLS = {"is_about_mesh_calls": True}  # pass it as `extra=` to the logger


def is_about_mesh_calls(record: logging.LogRecord) -> bool:
    """Whether the record has the mark. `extra=` has made its keys attributes of the record."""
    return ABOUT_MESH_CALLS.keys() <= vars(record).keys()
