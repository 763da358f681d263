"""Binds include/weightmesh/resume.h, which chooses the checkpoint that a run resumes from.

When a training run starts, each of its *replicas* (copies of the model) may have loaded another
file, or none. They may even belong to different *jobs*, that is, to unrelated trainings. The C
library ranks them, but reads no files. Each replica describes what it has loaded in a Holder, and
the functions here compare those. _checkpoint/resumption.py acts on the result. The header documents
all fields.
"""

from __future__ import annotations

import ctypes
import enum
from typing import NamedTuple
from collections.abc import Sequence

from .library import OK, Sized, fields, library


class Holding(enum.IntEnum):
    """Where a replica's weights come from: weightmesh_holding."""

    NOTHING = 0  # a new model
    CHECKPOINT = 1  # the file of Mesh(checkpoint=)
    NAMED_FILE = 2  # the file of Mesh(resume=)
    WEIGHTS = 3  # the script has loaded them itself
    UNUSABLE = 4  # its checkpoint is damaged, unreadable or of another model


class Verdict(enum.IntEnum):
    """How the run starts: weightmesh_start_verdict. After the last three it must not."""

    RESUME = 1  # continue the job of the best replica
    BEGIN = 2  # no replica has a trained model
    START_OVER = 3  # begin a new job, as the user has asked
    WHICH_JOB = 4  # the files belong to several jobs
    NONE_USABLE = 5  # there are files, but none can be loaded
    WHICH_REQUEST = 6  # the replicas have different start-over names


class Holder(Sized):
    """What one replica has loaded: weightmesh_holder."""

    _fields_ = fields(
        ("holds step shared_step job job_is_guessed is_of_run saved_at_ms", ctypes.c_uint64),
        ("started_over starts_over is_first entered_step is_quantized", ctypes.c_uint64),
    )


class _Start(Sized):
    """The library's answer for choose_start: weightmesh_start."""

    _fields_ = fields(("verdict best enters_again", ctypes.c_uint64))


class Choice(NamedTuple):
    """The result of choose_start."""

    verdict: Verdict
    best: int  # the index of the replica whose weights count
    enters_again: bool  # the daemons picked other weights, so all must enter again
    yields: list[bool]  # for each replica: its weights are dropped, and its file is preserved


def choose_start(founders: Sequence[Holder], run_step: int) -> Choice:
    """Decides whose weights count among the `founders`, the replicas that start a run.

    `run_step` is the step of the weights that the daemons have provisionally given to all of them.
    """
    count, start = len(founders), _Start()
    pointers = (ctypes.c_void_p * count)(*map(ctypes.addressof, founders))
    yields = (ctypes.c_uint8 * count)()
    _check(library().weightmesh_choose_start(pointers, count, run_step, start, yields))
    verdict, again = Verdict(start.verdict), bool(start.enters_again)
    return Choice(verdict, start.best, again, [bool(each) for each in yields])


def count_steps(joiner: Holder, run: Holder) -> int:
    """How many of a joining replica's steps count against those of a run that is training."""
    steps = ctypes.c_uint64()
    _check(library().weightmesh_count_steps(joiner, run, steps))
    return steps.value


def _check(status: int) -> None:
    if status != OK:
        raise RuntimeError(f"the library cannot compare the checkpoints (status {status})")
