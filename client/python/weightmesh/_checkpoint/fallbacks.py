"""Spare files: where a model goes if it cannot take the place of its checkpoint, and how a resume
finds it there.

A *local copy* stands in for a last write that a bucket or a disk has refused. A *quantized file*
lies beside an exact checkpoint that it must not replace.
"""

from __future__ import annotations

import contextlib
import hashlib
import os
from pathlib import Path
from typing import Callable, Optional

from .._folder import local_folders
from .._native.resume import Holding
from .draft import remove_committed
from .entries import Header
from .founders import choose, report_of
from .locations import Location, beside, full_name

FindHeader = Callable[[Location], Optional[Header]]

_NAME_LENGTH_MAX = 40


def local_locations(location: Location) -> list[Path]:
    """Where a local copy may be, the preferred place first."""
    digest = hashlib.sha256(os.fsencode(full_name(location))).hexdigest()[:8]
    name = f"weightmesh-unsaved-{digest}-{location.name[-_NAME_LENGTH_MAX:]}"
    return [folder / name for folder in local_folders()]


def local_copies(location: Location) -> list[Path]:
    return list(filter(os.path.exists, local_locations(location)))


def quantized_location(location: Location) -> Location:
    return beside(location, "quantized")


def remove_local_copies(location: Location, job: int, step: int, find: FindHeader) -> None:
    """`location` holds that step of that job now."""
    for copy in local_copies(location):
        if (found := find(copy)) and found.job.number == job and found.version.step <= step:
            remove_committed(copy)


def find_best(location: Location, find: FindHeader) -> Location:
    """`location` itself, or the spare file that has more of the training."""
    best, header = location, find(location)
    with contextlib.suppress(OSError):  # a signed URL opens only one object
        found = header and find(quantized_location(location))
        if header and found and found.job == header.job and _is_better(found, header):
            best, header = quantized_location(location), found
    for copy in local_copies(location):
        if (found := find(copy)) and (header is None or _is_better(found, header)):
            best, header = copy, found
    return best


def _is_better(fallback: Header, other: Header) -> bool:
    if fallback.job.number != other.job.number:
        return fallback.saved_at > other.saved_at
    # Among equals the library takes the first.
    both = sorted([other, fallback], key=lambda each: -each.saved_at)
    reports = [report_of(each, Holding.CHECKPOINT, "") for each in both]
    return both[choose(reports, run_id="", run_step=0).best] is fallback
