"""Marks the warnings whose cure is another call or argument of Mesh.

A script under `weightmesh run --ddp` makes no such calls, so it does not get these warnings.
"""

from __future__ import annotations

import logging

ABOUT_MESH_CALLS = {"is_about_mesh_calls": True}  # the `extra` of a log record


def is_about_mesh_calls(record: logging.LogRecord) -> bool:
    return ABOUT_MESH_CALLS.keys() <= vars(record).keys()
