"""Marks the warnings whose advice is to change a call or an argument of Mesh.

A script under `weightmesh run --ddp` never calls Mesh, so the package `ddp` filters them out.
"""

from __future__ import annotations

import logging

ABOUT_MESH_CALLS = {"is_about_mesh_calls": True}  # pass it as `extra=` to the logger


def is_about_mesh_calls(record: logging.LogRecord) -> bool:
    return ABOUT_MESH_CALLS.keys() <= vars(record).keys()
