"""The library's policy of when a trainer saves and ends, as saving.h declares it."""

from __future__ import annotations

import ctypes
import enum
from typing import NamedTuple

from .library import OK, Sized, fields, library


class Boundary(enum.IntEnum):
    """weightmesh_boundary"""

    AFTER_STEP = 0
    BETWEEN_STEPS = 1
    EPOCH_END = 2
    RUN_END = 3
    AFTER_RUN = 4


class WriteKind(enum.IntEnum):
    """weightmesh_write"""

    NONE = 0
    PERIODIC = 1
    OWN = 2
    LAST = 3


class Sequel(enum.IntEnum):
    """weightmesh_sequel"""

    CONTINUE = 0
    CALL_HANDLER = 1
    INTERRUPT = 2
    EXIT = 3
    RETURN = 4
    STOP = 5
    RESTART = 6


class Events(NamedTuple):
    """The fields of weightmesh_save_facts that count if any rank has them."""

    signal: int = 0
    has_handler: int = 0
    is_interrupted: int = 0
    is_time_up: int = 0
    checkpoint: int = 0
    stop: int = 0
    at_next_save: int = 0
    script_saves: int = 0
    script_has_saved: int = 0
    may_restart: int = 0


class WriteState(NamedTuple):
    """Its other fields. Those of the rank that writes count."""

    is_periodic: bool
    has_interval: bool
    interval_ms: int
    is_outdated: bool
    is_writing: bool
    has_failed: bool
    write_ms: int
    age_ms: int


class SavePlan(NamedTuple):
    """weightmesh_save_plan"""

    averages: bool = False
    write: WriteKind = WriteKind.NONE
    sequel: Sequel = Sequel.CONTINUE


_FACTS = "boundary", *Events._fields, *WriteState._fields


class _Facts(Sized):
    _fields_ = fields((" ".join(_FACTS), ctypes.c_uint64))


class _Plan(Sized):
    _fields_ = fields((" ".join(SavePlan._fields), ctypes.c_uint64))


def plan_save(boundary: Boundary, events: Events, state: WriteState) -> SavePlan:
    facts, plan = _Facts(**dict(zip(_FACTS, (boundary, *events, *state)))), _Plan()
    if (status := library().weightmesh_plan_save(facts, plan)) != OK:
        raise RuntimeError(f"the library cannot plan a checkpoint (status {status})")
    return SavePlan(bool(plan.averages), WriteKind(plan.write), Sequel(plan.sequel))
