"""Binds include/weightmesh/saving.h, the policy for when a training script saves and exits.

Signals, time limits, periodic checkpoints and the commands of an *operator*, such as `weightmesh
stop`, may all come at once. The C library ranks them, so that scripts in C++ and Python behave
alike. `plan_save` is a pure function from the script's situation to a SavePlan.
_lifecycle/controller.py collects its inputs between two steps, and carries the plan out.

A *replica* is one copy of the model, and may consist of several processes, its *ranks*.
"""

from __future__ import annotations

import ctypes
import enum
from typing import NamedTuple

from .library import OK, Sized, fields, library


class Boundary(enum.IntEnum):
    """Where the training loop is: weightmesh_boundary. It is always between two updates."""

    AFTER_STEP = 0
    BETWEEN_STEPS = 1  # outside the loop's body, so the script cannot catch Ctrl-C here
    EPOCH_END = 2
    RUN_END = 3
    AFTER_RUN = 4  # the script's code after the last epoch has run, too


class WriteKind(enum.IntEnum):
    """Which checkpoint to write: weightmesh_write."""

    NONE = 0
    PERIODIC = 1  # in the background, by one of the replicas that share the file
    OWN = 2  # in the background if possible, by this replica
    LAST = 3  # before an exit; it cancels a running write


class Sequel(enum.IntEnum):
    """What follows the write: weightmesh_sequel."""

    CONTINUE = 0
    CALL_HANDLER = 1  # run the script's signal handler, and take one more step
    INTERRUPT = 2  # pass Ctrl-C on to the script
    EXIT = 3  # exit with 128 + the signal's number
    RETURN = 4  # end the loop, and let the script continue
    STOP = 5  # exit because an operator has asked, unless the write has failed
    RESTART = 6  # restart the script on all machines, unless the write has failed


class Events(NamedTuple):
    """The fields of weightmesh_save_facts that are merged over all ranks by their maximum."""

    signal: int = 0  # the number of a signal that ends the trainer, such as SIGTERM
    has_handler: int = 0  # the script's own handler for it has yet to run
    is_interrupted: int = 0  # by Ctrl-C
    is_time_up: int = 0  # a scheduler such as Slurm has announced the time limit
    checkpoint: int = 0  # an operator asks for a checkpoint
    stop: int = 0  # an operator asks for a stop
    at_next_save: int = 0  # that stop waits for the script's own next checkpoint
    script_saves: int = 0  # the script resumes only from checkpoints that it writes itself
    script_has_saved: int = 0  # it has written one in the last step
    may_restart: int = 0  # all lost machines are back, and wait for a restart


class WriteState(NamedTuple):
    """The remaining fields of weightmesh_save_facts. They come from the rank that writes."""

    is_periodic: bool  # the trainer keeps a checkpoint up to date
    has_interval: bool  # the user has chosen `interval_ms`
    interval_ms: int
    is_outdated: bool  # the checkpoint lacks more than recent steps
    is_writing: bool  # in the background
    has_failed: bool  # this and the next two describe the last write
    write_ms: int
    age_ms: int


class SavePlan(NamedTuple):
    """What to do, in this order: a global average, a write, and the sequel."""

    averages: bool = False
    write: WriteKind = WriteKind.NONE
    sequel: Sequel = Sequel.CONTINUE


_FACTS = "boundary", *Events._fields, *WriteState._fields  # in the order of the C struct


# weightmesh_save_facts
class _Facts(Sized):
    _fields_ = fields((" ".join(_FACTS), ctypes.c_uint64))


# weightmesh_save_plan
class _Plan(Sized):
    _fields_ = fields((" ".join(SavePlan._fields), ctypes.c_uint64))


def plan_save(boundary: Boundary, events: Events, state: WriteState) -> SavePlan:
    """Asks the library what to do now."""
    values = boundary, *events, *state
    facts = _Facts(**dict(zip(_FACTS, values)))
    plan = _Plan()
    status = library().weightmesh_plan_save(facts, plan)
    if status != OK:
        raise RuntimeError(f"the library cannot plan a checkpoint (status {status})")
    return SavePlan(bool(plan.averages), WriteKind(plan.write), Sequel(plan.sequel))
