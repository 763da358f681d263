"""Binds include/weightmesh/resume.h, which chooses the checkpoint that a run resumes from.

When a training run starts, each of its *replicas* (copies of the model) may have loaded another
file, or none. They may even belong to different *jobs*, that is, to unrelated trainings. The C
library ranks them, but reads no files. Each replica describes what it has loaded in a Holder, and
the functions here compare those. _checkpoint/resumption.py acts on the result. The header documents
all fields.
"""

from __future__ import annotations

import ctypes
from typing import NamedTuple
from collections.abc import Sequence

from . import declarations as c
from .library import library


class Choice(NamedTuple):
    """The result of choose_start."""

    verdict: c.StartVerdict
    best: int  # the index of the replica whose weights count
    enters_again: bool  # the daemons picked other weights, so all must enter again
    yields: list[bool]  # for each replica: its weights are dropped, and its file is preserved


def choose_start(founders: Sequence[c.Holder], run_step: int) -> Choice:
    """Decides whose weights count among the `founders`, the replicas that start a run.

    `run_step` is the step of the weights that the daemons have provisionally given to all of them.
    """
    count, start = len(founders), c.Start()
    yields = (ctypes.c_uint8 * count)()
    _check(library().weightmesh_choose_start(_pointers(founders), count, run_step, start, yields))
    verdict, again = c.StartVerdict(start.verdict), bool(start.enters_again)
    return Choice(verdict, start.best, again, [bool(each) for each in yields])


def next_poll(
    heard: Sequence[c.Holder], own: c.Holder, is_heard: bool, count: int, run_step: int
) -> int | None:
    """The priority with which to offer `own` in the founders' next poll, or None after the last."""
    priority = ctypes.c_uint64()
    arguments = _pointers(heard), len(heard), own, is_heard, count, run_step, priority
    _check(library().weightmesh_next_poll(*arguments))
    return None if priority.value == c.NO_POLL else priority.value


def count_steps(joiner: c.Holder, run: c.Holder) -> int:
    """How many of a joining replica's steps count against those of a run that is training."""
    steps = ctypes.c_uint64()
    _check(library().weightmesh_count_steps(joiner, run, steps))
    return steps.value


def _pointers(holders: Sequence[c.Holder]) -> ctypes.Array[ctypes.c_void_p]:
    return (ctypes.c_void_p * len(holders))(*map(ctypes.addressof, holders))


def _check(status: int) -> None:
    if status != c.OK:
        raise RuntimeError(f"the library cannot compare the checkpoints (status {status})")
