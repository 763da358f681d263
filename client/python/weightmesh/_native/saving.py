"""Binds include/weightmesh/saving.h, the policy for when a training script saves and exits.

Signals, time limits, periodic checkpoints and the commands of an *operator*, such as `weightmesh
stop`, may all come at once. The C library ranks them, so that scripts in C++ and Python behave
alike. `plan_save` is a pure function from the script's situation to a SavePlan.
_lifecycle/controller.py collects its inputs between two steps, and carries the plan out.

A *replica* is one copy of the model, and may consist of several processes, its *ranks*.
"""

from __future__ import annotations

from typing import NamedTuple

from . import declarations as c
from .library import library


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
    write: c.Write = c.Write.NO_WRITE
    sequel: c.Sequel = c.Sequel.CONTINUE


def plan_save(boundary: c.Boundary, events: Events, state: WriteState) -> SavePlan:
    """Asks the library what to do now."""
    facts = c.SaveFacts(boundary=boundary, **events._asdict(), **state._asdict())
    plan = c.SavePlan()
    status = library().weightmesh_plan_save(facts, plan)
    if status != c.OK:
        raise RuntimeError(f"the library cannot plan a checkpoint (status {status})")
    return SavePlan(bool(plan.averages), c.Write(plan.write), c.Sequel(plan.sequel))
