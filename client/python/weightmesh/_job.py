"""Job: one training from its first step on. Unlike the name of a run, it outlasts every resume."""

from __future__ import annotations

import hashlib
from typing import NamedTuple

# The launcher sets these for its trainers.
START_OVER_VARIABLE = "WEIGHTMESH_START_OVER"
# A digest of that name, on all machines. A framework loads its checkpoint before it meets the run.
JOB_START_OVER_VARIABLE = "WEIGHTMESH_JOB_START_OVER"
FIRST_VARIABLE = "WEIGHTMESH_FIRST_MACHINE"


class Job(NamedTuple):
    number: int
    start_over: str = ""  # the name of the user's request by which it has begun
    is_guessed: bool = False  # from the name of a run, because a file of 0.5 or older has no job

    @classmethod
    def of_run(cls, run_id: str) -> Job:
        return cls(number_of(run_id), is_guessed=True)


def number_of(name: str) -> int:
    """0 only for the empty name."""
    digest = hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest()
    return int(digest[:16], 16) | 1 if name else 0
