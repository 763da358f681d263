"""Where a model is saved if it cannot go to its checkpoint's path, and how a resume finds it.

There are two kinds of fallback file:

- A *local copy* is written to this machine's disk when a bucket or a disk refuses the last write.
- A *quantized file*, `NAME.quantized`, holds weights that descend from an 8-bit copy of the model,
  which a replica on a slow link may have received. They must not replace an exact checkpoint, even
  if they have more steps.

A *job* is one training across all its restarts. Each checkpoint's header names its job.
"""

from __future__ import annotations

import contextlib
import os
from pathlib import Path
from typing import Callable, Optional

from .._native import declarations as c
from .._storage.draft import remove_committed
from .._storage.entries import Header
from .._storage.locations import Location, beside, local_locations
from .founders import choose, report_of

# Reads the header of a checkpoint. It returns None if there is no readable one.
FindHeader = Callable[[Location], Optional[Header]]


def local_copies(location: Location) -> list[Path]:
    """The local copies that exist."""
    return list(filter(os.path.exists, local_locations(location)))


def quantized_location(location: Location) -> Location:
    return beside(location, "quantized")


def remove_local_copies(location: Location, job: int, step: int, find: FindHeader) -> None:
    """Deletes the copies that are obsolete now that `location` holds this step of this job."""
    for copy in local_copies(location):
        if (found := find(copy)) and found.job.number == job and found.version.step <= step:
            remove_committed(copy)


def find_best(location: Location, find: FindHeader) -> Location:
    """Returns the file to resume from: `location`, or a fallback with more training."""
    best, header = location, find(location)
    with contextlib.suppress(OSError):  # a signed URL opens only one object
        # A quantized file only counts beside an exact one of the same job.
        found = header and find(quantized_location(location))
        if header and found and found.job == header.job and _is_better(found, header):
            best, header = quantized_location(location), found
    for copy in local_copies(location):
        if (found := find(copy)) and (header is None or _is_better(found, header)):
            best, header = copy, found
    return best


def _is_better(fallback: Header, other: Header) -> bool:
    """Whether to resume from `fallback`. Of different jobs the newer file wins.

    Within one job, `choose` ranks the two files as it ranks those of different machines.
    """
    if fallback.job.number != other.job.number:
        return fallback.saved_at > other.saved_at
    # `choose` takes the first among equals, so put the newer file first.
    both = sorted([other, fallback], key=lambda each: -each.saved_at)
    reports = [report_of(each, c.Holding.CHECKPOINT, "") for each in both]
    return both[choose(reports, run_id="", run_step=0).best] is fallback
