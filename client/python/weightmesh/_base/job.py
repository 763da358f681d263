"""Identifies a *job*: one training from its first step on, across all restarts and resumes.

A *run* is a named group of replicas, or copies of the model, that train together. Each launch of a
job starts a run, whose name may differ from the last one's. A job's random number stays the same,
and each checkpoint stores it. That is how a checkpoint of an unrelated training is recognized.

The user begins a new job in the same place by *starting over*. Each such request has a name, and
takes effect only once, so that a restart with the same arguments resumes the new job.
"""

from __future__ import annotations

import hashlib
from typing import NamedTuple

# `weightmesh run` sets these variables for the scripts that it starts.
START_OVER_VARIABLE = "WEIGHTMESH_START_OVER"  # the name, on the first machine
# A digest of that name, on all machines. A framework needs it early, because it loads its
# checkpoint before the replica joins the run.
JOB_START_OVER_VARIABLE = "WEIGHTMESH_JOB_START_OVER"
FIRST_VARIABLE = "WEIGHTMESH_FIRST_MACHINE"  # "1" where the user started the job


class Job(NamedTuple):
    number: int  # 0: not known yet
    start_over: str = ""  # the name of the request with which it began, if any
    is_guessed: bool = False  # derived from the run's name, for files of 0.5 or older

    @classmethod
    def of_run(cls, run_id: str) -> Job:
        """The job of a checkpoint that is too old to store one."""
        return cls(number_of(run_id), is_guessed=True)


def number_of(name: str) -> int:
    """A 64-bit hash of `name`, which is 0 only for the empty name."""
    digest = hashlib.sha256(name.encode(errors="backslashreplace")).hexdigest()
    return (int(digest[:16], 16) | 1) if name else 0
