"""The library's choice of the checkpoint that a run resumes, as resume.h declares it."""

from __future__ import annotations

import ctypes
import enum
from typing import NamedTuple, Sequence

from .library import OK, Sized, fields, library


class Holding(enum.IntEnum):
    """weightmesh_holding"""

    NOTHING = 0
    CHECKPOINT = 1
    NAMED_FILE = 2
    WEIGHTS = 3
    UNUSABLE = 4


class Verdict(enum.IntEnum):
    """weightmesh_start_verdict"""

    RESUME = 1
    BEGIN = 2
    START_OVER = 3
    WHICH_JOB = 4
    NONE_USABLE = 5
    WHICH_REQUEST = 6


class Holder(Sized):
    """weightmesh_holder"""

    _fields_ = fields(
        ("holds step shared_step job job_is_guessed is_of_run saved_at_ms", ctypes.c_uint64),
        ("started_over starts_over is_first entered_step is_quantized", ctypes.c_uint64),
    )


class _Start(Sized):
    _fields_ = fields(("verdict best enters_again", ctypes.c_uint64))


class Choice(NamedTuple):
    """weightmesh_start, and for each founder whether it yields."""

    verdict: Verdict
    best: int
    enters_again: bool
    yields: list[bool]


def choose_start(founders: Sequence[Holder], run_step: int) -> Choice:
    count, start = len(founders), _Start()
    pointers = (ctypes.c_void_p * count)(*map(ctypes.addressof, founders))
    yields = (ctypes.c_uint8 * count)()
    _check(library().weightmesh_choose_start(pointers, count, run_step, start, yields))
    verdict, again = Verdict(start.verdict), bool(start.enters_again)
    return Choice(verdict, start.best, again, [bool(each) for each in yields])


def count_steps(joiner: Holder, run: Holder) -> int:
    steps = ctypes.c_uint64()
    _check(library().weightmesh_count_steps(joiner, run, steps))
    return steps.value


def _check(status: int) -> None:
    if status != OK:
        raise RuntimeError(f"the library cannot compare the checkpoints (status {status})")
