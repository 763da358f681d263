"""RunLifecycle: starts, joins and ends the runs of one rank under `weightmesh run --ddp`.

A *run* is the lifetime of one Replica, the Mesh that syncs the weights with the other machines.

- The first training step starts a run. A *late* machine, which starts while the others train, joins
  their run instead.
- The run ends when the script ends, destroys its process group, deletes its model or wraps another
  one. An *average* then gives all machines the same weights.
- Before an error, the Rescue writes the model to a file. A *refusal* is the error with which
  weightmesh ends a script that it cannot run correctly.

`agent` is the connection to the process that replaces torchrun on this machine. `loop` is the
Trainer of transformers or Lightning, if any. `files` observes the script's checkpoints, and records
with each the run's *course*, which is the state of its sync schedule.
"""

from __future__ import annotations

import atexit
import collections
import functools
import os
import sys
import threading

import torch
from torch.distributed import ProcessGroup

from ..._base.messages import say
from ..averaging.followers import Followers
from ..averaging.replica import Replica, RunConfig
from ..averaging.rescue import Rescue
from ..averaging.voter import STILL_DIFFERENT
from ..base.daemon_client import Op
from ..base.errors import Refusal, refuse
from ..base.reports import Reports, log
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Collectives
from ..collectives.world_ranks import WorldRanks
from ..files.save_record import Course
from ..files.script_files import ScriptFiles
from ..script import guards
from ..script.access_patterns import Access
from ..script.loops import Loop, Position
from ..script.models import Models
from . import join_state
from .dealing import Dealing
from .start import Starter
from .start_step import find_start
from .training_run import TrainingRun

# If the script is refused within this many steps, no model is saved: it could pass for trained.
_UNSAVED_STEPS_MAX = 3


class OwnThread:
    """The one thread on which a rank may wait for other ranks: that of init_process_group."""

    def __init__(self) -> None:
        self._pid = self._ident = 0

    def set_to_current(self) -> None:
        self._pid, self._ident = os.getpid(), threading.get_ident()

    def is_in_this_process(self) -> bool:
        """False in a forked child, such as a worker of a DataLoader."""
        return self._pid == os.getpid()

    def is_current(self) -> bool:
        return self.is_in_this_process() and self._ident == threading.get_ident()


class RunLifecycle:
    """It lasts from the first init_process_group to the exit, and has one `run` at a time."""

    def __init__(
        self,
        agent: AgentClient,
        models: Models,
        followers: Followers,
        reports: Reports,
        files: ScriptFiles,
        rescue: Rescue,
        thread: OwnThread,
    ) -> None:
        self._agent, self._passes, self._models = agent, agent.passes, models
        self._followers = followers
        self._reports, self._files, self._rescue, self._thread = reports, files, rescue, thread
        self.collectives = Collectives(agent, reports, self._save_before_error)
        self.starter = Starter(agent, self.collectives)
        self.dealing = Dealing(agent, self.collectives, files)
        self.run: TrainingRun | None = None
        self.trained_sizes: dict[torch.Size, int] = {}  # elements by shape; they outlast the run
        self._is_stopped = False  # a run was left early, for a stop or a restart
        self._last_course: Course = {}

    def start(self, loop: Loop, group: ProcessGroup | None) -> TrainingRun:
        """Starts a run with all present machines. `group` has the ranks of this machine."""
        agent = self._agent
        if agent.is_joining:
            refuse("it trains in another loop than the other machines", "Give all the same script")
        is_first_run = not agent.run_count
        world = functools.partial(WorldRanks, agent, self.collectives)
        start = find_start(agent, world, loop, self._models, self._files)

        def make_replica(run_id: str, nnodes: int) -> Replica:
            offset = start.step - self._passes.step
            # A machine can join only if the others train on without it. In a job that deals it must
            # also get the true results of the setup's collectives.
            deals = self.dealing.is_in_loop and self.collectives.has_recorded_all
            is_joinable = (agent.plan.keeps_going or deals) and is_first_run and loop.is_joinable
            is_joinable = is_joinable and self._models.are_joinable()
            needs_all = not agent.plan.keeps_going
            config = RunConfig(run_id, nnodes, offset, start.length, is_joinable, needs_all)
            return Replica(self._models, config, group, start.step, self._is_awaited, start.course)

        # `found_run` agrees on the run's name and size with the other machines.
        run = self._open_run(self.starter.found_run(start.point, make_replica), loop)
        config, info = run.replica.config, b""
        if config.is_joinable:  # the daemon hands this info to each late machine
            recording, files = self.collectives.recording, self._files
            info = join_state.write_run_info(config, recording, files.info, agent)
        # A lost machine returns by a restart of all only if it cannot simply join. A job that deals
        # may need one after a partition.
        needs_restart = not config.is_joinable or self.dealing.is_in_loop
        self._begin_training(info, start.may_restart and needs_restart, loop)
        return run

    def join(self, loop: Loop, group: ProcessGroup | None) -> Position:
        """Lets a late machine enter the others' run. Returns the state of their Trainer."""
        agent = self._agent
        with self._passes.internal():
            config, _ = join_state.read_run_info(agent.run_info)
            replica = Replica(
                self._models, config, group, start_step=None, is_awaited=self._is_awaited
            )
            self._open_run(replica, loop)
            # The others are interrupted for this all-gather, and one of them sends its position.
            try:
                reply = agent.request(Op.JOIN)
            except SystemExit:  # the others have left, so no average can follow
                self._leave_run()
                raise
            data = next(filter(None, agent.values_by_rank(reply).values()))
            position, deal = join_state.read_position(data, agent, loop)
            self._passes.step = reply.key.step
            step = replica.first_trained_step = config.step_offset + self._passes.step
            self.dealing.join(deal, step)
            self._begin_training(agent.run_info, agent.plan.restarts and deal is not None, loop)
        log(f"this machine trains as node rank {agent.node_rank}, from step {step} on")
        return position

    def end(self) -> None:
        """Leaves all ranks with the average, or raises RuntimeError after saving the model."""
        if self.run is None or not self._thread.is_current():
            return
        with self._passes.internal():
            are_different = False
            if not self._has_failed():
                self.run.averager.on_follower_access(Access.END, self._followers.all())
                # STILL_DIFFERENT: the machines' checksums differ after the average.
                are_different = self.run.averager.on_access(Access.END) == STILL_DIFFERENT
                self.run.refuse_undone_syncs()
                self.run.replica.warn_of_rare_syncs()
            if are_different:
                self._rescue.save_before_error()
                # The agent ends all ranks when the first one fails, so wait for the write.
                self._agent.request(Op.LOCAL_BARRIER)
            self._rescue.save_if_told()
            self._rescue.stand_in_for_rank_0()  # writes the model only if rank 0 is lost
            self.run.ending.at_run_end()
            self._leave_run()
        if are_different:
            raise RuntimeError(
                "the last average has failed, so the model may lack the training of some machines. "
                "The warnings above give the cause"
            )

    def save_before_refusal(self) -> None:
        if self._passes.step > _UNSAVED_STEPS_MAX:
            self._save_before_error()

    def _is_awaited(self) -> bool:
        """Whether another machine is waiting for this one to average."""
        return self._agent.send(self._agent.make_request(Op.PEEK)).is_interrupt

    def _open_run(self, replica: Replica, loop: Loop) -> TrainingRun:
        """Creates `run`, and points the Rescue and the observer of checkpoints at it."""
        parts = self._agent, self.collectives, self._models, self._followers, loop
        self.run = TrainingRun(
            *parts, replica, self._reports, self._rescue, self._files, self.dealing, self._stop
        )
        offset = replica.config.step_offset
        self._rescue.watch(replica.model, offset, self._models.is_sharded)
        self._files.begin_training(lambda: offset + self._passes.step, self._course)
        self.trained_sizes = collections.Counter()
        for each in self._models.trained():
            self.trained_sizes[each.shape] += each.numel()
        return self.run

    def _course(self) -> Course:
        """The run's course, or the last one if the script saves later or on another thread."""
        if self.run is not None and self._thread.is_current():
            step = self.run.replica.config.step_offset + self._passes.step
            self._last_course = {**self.run.replica.course(), **self.dealing.ledger(step)}
        return self._last_course

    def _begin_training(self, run_info: bytes, is_restartable: bool, loop: Loop) -> None:
        # A late machine's loop has yet to offer its batches.
        deals = self.dealing.is_active if self._agent.is_joining else self.dealing.is_in_loop
        self._agent.begin_training(run_info, is_restartable, loop.is_framework, deals)
        if not deals:
            self.dealing.forget()
        self.collectives.stop_recording()
        self._reports.missed_final_average = ""
        self._reports.on_training_start()
        atexit.unregister(self._at_exit)
        atexit.register(self._at_exit)  # it runs before the handlers of the Mesh and of frameworks

    def _has_failed(self) -> bool:
        """Whether the script is ending with an error, after which no average is attempted."""
        # In an atexit handler, an uncaught exception is only in `sys.last_value`.
        error = sys.exc_info()[1] or getattr(sys, "last_value", None)
        is_error = bool(error.code) if isinstance(error, SystemExit) else error is not None
        # `is_waiting` stays true if an exception has interrupted a collective.
        return is_error or Refusal.has_happened or self._agent.is_waiting

    def _stop(self) -> None:
        """Leaves the run without a further average, for an operator's stop or for a restart."""
        self._is_stopped = True
        self._leave_run()

    def _leave_run(self) -> None:
        if self.run is not None:
            self._course()  # keeps it for a save after the run
            self.dealing.settle = None
            self.run.ending.close()
            self.run.replica.leave()
        self.run = None

    def _at_exit(self) -> None:
        """Ends the run.

        Other machines than the first stay until rank 0 has ended, in case it dies before its save.
        """
        if not self._thread.is_in_this_process():
            return
        self._files.end_step()
        self._thread.set_to_current()
        try:
            self.end()
            self._reports.on_exit()
            self._check_last_checkpoint()
            if self._agent.node_rank > 0 and not (self._is_stopped or self._has_failed()):
                self._rescue.outlast_rank_0()
        except (Exception, Refusal) as error:  # Python would print it, and exit with 0
            say(str(error).replace("weightmesh: ", "", 1))
            sys.stdout.flush()
            os._exit(1)
        except SystemExit:
            pass  # the agent has ended, and says why
        with self._passes.internal():
            self._rescue.save_if_told()  # a machine may be lost after the run, too

    def _check_last_checkpoint(self) -> None:
        """A checkpoint without an average will do for a resume, but not as the job's result."""
        if (missed := self._reports.missed_by_last_checkpoint) and not self._has_failed():
            with self._passes.internal():
                self._rescue.save_before_error()
            raise RuntimeError(f"the last checkpoint lacks other machines' training: {missed}")

    def _save_before_error(self) -> None:
        """Averages if that is still possible, and writes the model to the rescue file."""
        is_blocked = self._passes.is_in_backward or self._agent.is_waiting
        can_wait = self._thread.is_current() and not is_blocked
        if guards.is_capturing():  # the weights cannot be read while a CUDA graph is captured
            return
        with self._passes.internal():
            if self.run is not None and can_wait:
                self.run.averager.average()
            self._rescue.save_before_error()
            if can_wait:  # the agent ends all ranks when the first one fails
                self._agent.request(Op.LOCAL_BARRIER)
