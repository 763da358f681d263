"""The arguments of Mesh that say from where a training resumes.

To *start over* is the user's request to ignore the checkpoints and begin a new job. The request has
a name, and takes effect only once, so that a restart with the same arguments resumes.
"""

from __future__ import annotations

import logging
import os
from typing import NamedTuple
from collections.abc import Sequence

from .._base.job import START_OVER_VARIABLE
from .._storage.locations import Location, LocationLike

_log = logging.getLogger("weightmesh")


class ResumeOptions(NamedTuple):
    """The arguments of Mesh that concern resuming."""

    checkpoint: Location | None
    resume: LocationLike | None
    start_over: str
    start_step: int
    keeps_own: bool  # init="own": the replicas begin with different weights
    local: Sequence[str]  # names of tensors that each replica keeps for itself
    is_quantized: bool = False  # the weights that the script has loaded for `start_step`


def read_start_over(name: object, checkpoint: object) -> str:
    """Returns the start-over name from the launcher or from Mesh's argument; empty if none."""
    if name is not None and not isinstance(name, str):
        raise TypeError(
            f'start_over is {name!r}; it must be a name, such as "second-try". A job starts over '
            "once for each name, so that a restart still resumes it"
        )
    found = os.environ.get(START_OVER_VARIABLE) or name or ""
    if found and checkpoint is None:
        _log.warning(
            "starting over concerns only Mesh(checkpoint=) and the callbacks. For other "
            "checkpoints, name a new folder on all machines"
        )
    return found if checkpoint is not None else ""
