"""Finds the step at which an unchanged script begins to train under `weightmesh run --ddp`.

A script that resumes loads its checkpoint by itself, and does not announce the step. The Trainer of
transformers or Lightning, the `loop`, knows it. For a script's own loop it comes from `files`,
which has a record of each checkpoint that the script has saved, or else from the optimizers' state.

A script may train several models in turn, each in a *run*. `agent.plan` has the user's options.
"""

from __future__ import annotations

import os
from typing import Callable, NamedTuple

from ..._base import regime
from ..._base.messages import say
from ..._model.optimizers.optimizers import highest_step
from ..collectives import module_sync
from ..collectives.agent_client import AgentClient
from ..collectives.world_ranks import WorldRanks
from ..files.save_record import Course
from ..files.script_files import ScriptFiles
from ..script.loops import Loop
from ..script.models import Models
from .dealing import LEDGER
from .start import ResumePoint


class RunStart(NamedTuple):
    """Where a run begins."""

    point: ResumePoint  # what this machine has loaded, for a comparison with the others
    step: int
    length: int  # the step at which the run ends; 0: unknown
    course: Course | None  # the state of the sync schedule that was recorded with the checkpoint
    may_restart: bool  # the user allows restarts, and the script would resume this run after one


def find_start(
    agent: AgentClient,
    world: Callable[[], WorldRanks],
    loop: Loop,
    models: Models,
    files: ScriptFiles,
) -> RunStart:
    """All ranks call it together, and follow the files of the lowest one in the present world().

    For a script's own loop it also sets `agent.saved_step`, the step of the newest checkpoint.
    """
    point = ResumePoint(loop.step())
    length = agent.plan.steps or loop.length()
    is_first_run = agent.run_count == 0
    optimizers = models.optimizers()
    if is_first_run and any(each.state for each in optimizers):
        weights = module_sync.parameter_checksum(models.trained())
        point = point._replace(
            has_optimizer_state=True, optimizer_step=highest_step(optimizers), weights=weights
        )

    step = point.loop_step
    if is_first_run:
        has_resumed = step > 0 if loop.is_framework else point.has_optimizer_state
        files.check_resume(world().on_first(lambda: has_resumed or _has_read_save(files, loop)))
    if is_first_run and not loop.is_framework:
        step = world().on_first(lambda: _resumed_step(agent, files, point))
        agent.saved_step = step
        if 0 < length <= step:  # --steps must mean the steps that remain
            length += step
    course = world().on_first(lambda: files.resumed_course if step and is_first_run else None)
    course = course and {name: value for name, value in course.items() if name != LEDGER}
    if is_first_run and not course and agent.rank == 0:
        _warn_of_lost_regime(files, has_trained=step > 0 or _trained_steps(point) > 0)
    # A framework's checkpoint would not bring the script back to a later run than its first.
    can_resume = is_first_run or not loop.is_framework
    return RunStart(point, step, length, course, agent.plan.restarts and can_resume)


def _has_read_save(files: ScriptFiles, loop: Loop) -> bool:
    """A Trainer that has only loaded its weights would repeat its whole schedule."""
    return files.resumed_step > 0 and not loop.is_framework


def _resumed_step(agent: AgentClient, files: ScriptFiles, point: ResumePoint) -> int:
    """The step from which a script's own loop resumes, or 0.

    Weights without an optimizer's state usually begin a new job.
    """
    is_resumed = point.has_optimizer_state or files.info.restart_count or files.info.expected_step
    # The optimizer's count is the fallback if the script's checkpoint has no record.
    counted = 0 if agent.plan.steps else _trained_steps(point)
    return (files.resumed_step or counted) if is_resumed else 0


def _trained_steps(point: ResumePoint) -> int:
    """The optimizers' step count. One step is no training: get_state_dict makes an empty one."""
    return point.optimizer_step if point.optimizer_step > 1 else 0


def _warn_of_lost_regime(files: ScriptFiles, has_trained: bool) -> None:
    """Tells the user if the outer optimizer may no longer treat a pretraining as one.

    That choice is the run's *regime*. Only fresh weights or a checkpoint's record reveal it.
    """
    if os.environ.get(regime.VARIABLE):
        return
    if has_trained:
        say(
            "weightmesh has no record of the checkpoint that the script resumes. If that job "
            "trains from scratch, give --regime pretraining, with which it learns faster"
        )
    # A course stores its regime under this key.
    elif (files.resumed_course or {}).get("warm_up") == regime.NUMBERS["pretraining"]:
        say(
            f"the script has loaded its weights of step {files.resumed_step} without an "
            "optimizer's state, so this counts as a new job. If it continues that pretraining, "
            "give --regime pretraining, with which it learns faster"
        )
