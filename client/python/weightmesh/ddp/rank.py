"""Rank: the state of one process of an unchanged torchrun script under `weightmesh run --ddp`.

DDP averages gradients only within each machine, and the machines sync their weights in the
background, through a Mesh. Hooks in PyTorch report the script's models, passes, updates,
collectives and reads of its weights to this one object. It goes through these stages:

1. init_process_group connects it to the *agent*, which replaces torchrun on this machine.
2. The first training step starts a *run*, the lifetime of one Mesh. A *late* machine, which starts
   while the others train, joins their run instead.
3. Before an evaluation or a save, an *average* gives all machines the same weights.
4. The run ends with an average when the script ends, destroys its process group, or wraps another
   model. Before an error, the Rescue writes the model to a file.

A run's *course* is the state of its sync schedule, which is recorded with each checkpoint.

A step calls before_forward, after_forward, after_backward, before_update and after_update. `passes`
counts the steps, and its `open` has the forward passes that await a backward pass. `loop` is the
Trainer of transformers or Lightning, if any. `files` observes the script's checkpoints.
`agent.is_joining` is true on a late machine until its first step.
"""

from __future__ import annotations

import atexit
import collections
import contextlib
import os
import sys
import threading
from typing import Iterator, Sequence

import torch
from torch.distributed import ProcessGroup
from torch.optim import Optimizer

from .. import _regime
from .._model.optimizers import highest_step
from ..launcher.messages import say
from . import differences, guards, internals, join_state, keys, module_sync
from .access_patterns import Access
from .agent_client import AgentClient
from .voter import STILL_DIFFERENT
from .collectives import Collectives
from .daemon_client import Op
from .errors import Refusal, refuse
from .hub import FOLDER_VARIABLE, SAVE_MARK
from .in_place import InPlaceWrapper, Wrapper
from .loops import Loop, Position, find_loop
from .models import Models, share_memory
from .passes import Forward, Passes
from .replica import Replica, RunConfig
from .reports import Reports, log
from .rescue import Rescue
from .save_record import Course
from .script_files import ScriptFiles
from .start import ResumePoint, Starter
from .training_run import TrainingRun
from .world_ranks import WorldRanks

# If the script is refused within this many steps, no model is saved: it could pass for trained.
_UNSAVED_STEPS_MAX = 3


class Rank:
    """`agent` and the groups exist from init_process_group on, and `run` while models train."""

    agent: AgentClient
    # Both have this machine's ranks and the script's backend. The Mesh has a group of its own, so
    # that its broadcasts can never pair up with those of DDP.
    machine_group: ProcessGroup | None = None
    mesh_group: ProcessGroup | None = None  # also None if the machine has one rank

    def __init__(self) -> None:
        self.models, self.passes, self.reports = Models(), Passes(), Reports()
        self.guards = guards.Guards(self.models, self.passes)
        self.loop = Loop()
        self.files = ScriptFiles(os.environ[FOLDER_VARIABLE])
        self.trained_sizes: dict[torch.Size, int] = {}  # elements by shape; they outlast the run
        self.run: TrainingRun | None = None
        self._start_folder = os.getcwd()
        self._thread = 0, 0  # the process and the thread of init_process_group
        self._is_stopped = False
        self._last_course: Course = {}

    def connect(self) -> None:
        """Connects to the agent at the first init_process_group, and notes the calling thread."""
        if not hasattr(self, "agent"):
            self.agent = AgentClient(self.passes, self._on_interrupt, self._on_idle)
            self._collectives = Collectives(self.agent, self.reports, self._save_before_error)
            self._starter = Starter(self.agent, self._collectives)
            self._rescue = Rescue(self.agent, self._start_folder)
            Refusal.save_model = self._save_before_refusal
            if self.agent.is_late:
                self._collectives.recording = join_state.read_run_info(self.agent.run_info)[1]
        self._thread = os.getpid(), threading.get_ident()

    def meet_machines(self) -> None:
        """Waits for all machines. The first time, it also warns if they run different scripts."""
        if self.agent.hosts:
            torch.distributed.barrier()
        else:
            self.agent.hosts = differences.compare_machines(self.agent, self._collectives)

    def world(self) -> WorldRanks:
        return WorldRanks(self.agent, self._collectives)

    def is_own_thread(self) -> bool:
        return self._thread == (os.getpid(), threading.get_ident())

    def is_in_script(self) -> bool:
        """Whether a hook was reached from the script's main flow, where it may wait for others."""
        passes = self.passes
        is_busy = passes.is_internal or passes.is_in_backward or passes.is_uninterruptible
        return self.is_own_thread() and not is_busy

    def _on_idle(self) -> None:
        """Runs during a long wait. The machine that we wait for may need our model first."""
        if self.run is not None:
            with self.passes.internal():
                self.run.replica.serve_joiners()

    def _on_interrupt(self, key: keys.Key) -> None:
        """Takes part in an all-gather that another rank has begun while this one was waiting.

        It is either the vote that begins an average, or a late machine's request for our position.
        """
        with self.passes.internal():
            if self.run is not None and key.is_vote:
                return self.run.averager.voter.on_interrupt(key)
            is_joinable = self.run is not None and self.run.replica.config.is_joinable
            value = b""
            if key.purpose == keys.JOIN and is_joinable and self.agent.is_lowest:
                value = join_state.write_position(self.agent, self.loop)
            self.agent.request(Op.ALL_GATHER, key, value)

    # --- collectives ---

    @contextlib.contextmanager
    def collective(
        self, group_size: int, outputs: Sequence[torch.Tensor] = ()
    ) -> Iterator[Collectives]:
        """Surrounds a collective across machines, which is going to write into `outputs`."""
        if group_size != self.agent.world_size:
            refuse(
                "it uses a process group of some ranks on several machines",
                "Use the whole world, or a group within one machine",
            )
        if self.passes.is_in_backward:
            refuse(
                "it sends gradients across machines within the backward pass",
                "Leave gradients to DistributedDataParallel, and give a hook its process_group",
            )
        if not self.is_own_thread():
            refuse(
                "it calls a collective on another thread, so the ranks may differ in their order",
                "Call it on the thread of init_process_group",
            )
        if self.run is not None and outputs and self.agent.nnodes > 1:
            watch = self.run.watch
            writes_parameters = share_memory(outputs, watch.parameters)
            self.guards.check_outputs(outputs, writes_parameters, watch.updates)
            if writes_parameters:  # otherwise one machine's weights would replace all training
                self.on_access(Access.COLLECTIVE)
        if self.run is not None and self.run.replica.config.is_at_last_step(self.passes):
            self.on_access(Access.HINT)  # the script may change the model next, to merge adapters
        with self.passes.internal():
            yield self._collectives

    def wait_for_local_ranks(self, ranks: Sequence[int] | None = None) -> None:
        """Call it before a collective within the machine. None stands for all of its ranks.

        A rank that waits here can be interrupted for an average. Within NCCL or gloo it could not.
        """
        if self.run is None or not self.is_in_script():
            return
        agent = self.agent
        ranks = agent.ranks_of(agent.node_rank) if ranks is None else ranks
        if len(ranks) > 1 and agent.rank in ranks:
            members = tuple(sorted(ranks)) if len(ranks) < agent.local_world_size else ()
            agent.complete(agent.make_request(Op.LOCAL_BARRIER)._replace(members=members))

    # --- models and steps ---

    def copy_module(self, module: torch.nn.Module, with_buffers: bool) -> None:
        """Gives all machines the first machine's weights, as DDP does when it wraps a module."""
        self.wait_for_local_ranks()
        with self.passes.internal():
            if self.run is not None:
                self.run.averager.average()
            if not self.agent.is_joining:
                self._starter.copy_module(module, with_buffers)

    def compare_module(self, module: torch.nn.Module) -> None:
        """Checks that all machines have the same sharded model.

        Its weights are copied when the run starts.
        """
        with self.passes.internal():
            self._starter.compare_module(module, with_buffers=False)

    def on_new_model(self, wrapper: Wrapper) -> None:
        """The next step begins a new run, with all models that are left by then."""
        self.end_run()
        self._rescue.watch(None)
        self.models.add(wrapper)
        self.passes.on_new_model(id(wrapper))
        self.loop = find_loop()
        self._collectives.predict_next_gather = self.loop.predict_next_gather
        if self.agent.is_joining and self.loop.is_joinable:
            self.loop.join_at_start(self._join_run)

    def on_access(self, access: Access) -> None:
        """The script is about to read its weights, so the machines may have to average them.

        An evaluation or a save always asks for that. A *hint*, such as `state_dict()` or a barrier,
        does so only if it does not recur every few steps.
        """
        if self.run is not None and self.is_in_script() and not guards.is_capturing():
            with self.passes.internal():
                self.run.averager.on_access(access)

    def before_forward(self, wrapper: Wrapper) -> bool:
        """Returns whether all ranks make this pass, because it is a part of the training."""
        passes, is_training = self.passes, wrapper.module.training
        passes.hooked.discard(id(wrapper))  # `after_forward` hooks this pass's outputs anew
        if not torch.is_grad_enabled():
            self.on_access(Access.HINT if is_training else Access.EVALUATION)
            return False
        if passes.is_internal or passes.is_in_backward or not torch.distributed.is_initialized():
            return True
        guards.check_not_capturing()
        # Eval mode shows an evaluation only if this model has always trained in training mode.
        is_on_all_ranks = not passes.is_evaluation(id(wrapper), is_training)
        if not is_on_all_ranks:
            self.on_access(Access.EVALUATION)
        elif passes.begins_step(id(wrapper)) and self._is_accumulating(wrapper):
            passes.accumulating.add(id(wrapper))
        elif passes.begins_step(id(wrapper)):
            with self.passes.internal():
                # This may sync the weights. It returns False if the other local ranks do not come.
                is_on_all_ranks = (self.run or self._start_run()).on_step_start()
            if is_on_all_ranks:
                passes.on_step_start()
        elif wrapper.will_sync_module_buffers():
            self.wait_for_local_ranks()
        passes.open[id(wrapper)] = Forward(wrapper.require_backward_grad_sync, is_training)
        return is_on_all_ranks

    def _is_accumulating(self, wrapper: Wrapper) -> bool:
        """Whether this pass of an FSDP2 model only adds to the gradients of the present step."""
        is_in_step = self.run is not None and self.passes.awaits_update
        return is_in_step and isinstance(wrapper, InPlaceWrapper) and wrapper.is_accumulating()

    def after_forward(self, wrapper: Wrapper | None, output: object) -> None:
        """With several models, hooks the outputs, to see which model a backward pass reaches."""
        passes, model = self.passes, id(wrapper)

        def on_gradient(gradient: object) -> None:
            if passes.is_in_backward:  # and not in autograd.grad, as for a gradient penalty
                passes.on_backward(model)

        if len(self.models) > 1 and model in passes.open:
            for tensor in internals.FIND_TENSORS.get()(output):
                if tensor.grad_fn is not None:
                    passes.hooked.add(model)
                    tensor.register_hook(on_gradient)

    def after_backward(self, synced: set[int]) -> None:
        """`synced` has the ids of the wrappers that have averaged gradients."""
        if self.run is not None and self.is_in_script():
            with self.passes.internal():
                self.run.after_backward(synced)

    def before_update(self, optimizer: Optimizer) -> None:
        if self.run is None or not self.is_in_script() or not self.models.is_trained_by(optimizer):
            return
        if guards.is_capturing():
            self.run.watch.expect_unseen_updates()
        else:
            # ZeRO's step broadcasts within the machine.
            if self.models.optimizer_shards:
                self.wait_for_local_ranks()
            with self.passes.internal():
                self.run.before_update()

    def after_update(self, optimizer: Optimizer) -> None:
        """Also for an update that a GradScaler has skipped."""
        self.guards.check_update(optimizer)
        if self.run is None or not self.is_in_script() or guards.is_capturing():
            return
        if self.models.is_trained_by(optimizer):
            with self.passes.internal():
                self.run.after_update()
        # This optimizer may hold master copies of the weights, which would undo each sync.
        elif self.agent.nnodes > 1 and self.run.watch.updates == 0:
            self.guards.check_other_optimizer(optimizer)

    # --- the start of a run ---

    def _make_replica(
        self, config: RunConfig, start_step: int | None, course: Course | None = None
    ) -> Replica:
        def is_awaited() -> bool:
            """Whether another machine is waiting for this one to average."""
            return self.agent.send(self.agent.make_request(Op.PEEK)).is_interrupt

        group = self.mesh_group or self.machine_group
        return Replica(self.models, config, group, start_step, is_awaited, course)

    def _start_run(self) -> TrainingRun:
        """Starts a run with all present machines, at the step from which the script resumes."""
        agent, loop = self.agent, self.loop
        if agent.is_joining:
            refuse("it trains in another loop than the other machines", "Give all the same script")
        point, length = ResumePoint(loop.step()), agent.plan.steps or loop.length()
        is_first, optimizers = not agent.run_count, self.models.optimizers()
        if is_first and any(each.state for each in optimizers):
            weights = module_sync.parameter_checksum(self.models.trained())
            point = ResumePoint(point.loop_step, True, highest_step(optimizers), weights)

        step, may_restart = point.loop_step, int(os.environ["TORCHELASTIC_MAX_RESTARTS"]) > 0
        if is_first and not loop.is_framework:
            step = agent.saved_step = self.world().on_first(lambda: self._resumed_step(point))
            # We have restarted a script that cannot resume. Further restarts would not help.
            if self.files.info.expected_step and not step:
                self.world().on_first(self.files.keep_unread_checkpoint)
                may_restart = False
            if 0 < length <= step:  # --steps must mean the steps that remain
                length += step
        course = self.world().on_first(
            lambda: self.files.resumed_course if step and is_first else None
        )
        # The regime, pretraining or fine-tuning, decides the sync settings.
        knows_regime = course or os.environ.get(_regime.VARIABLE)
        if step and is_first and not knows_regime and not agent.rank:
            say(
                "weightmesh has no record of the checkpoint that the script resumes. If that job "
                "trains from scratch, give --regime pretraining, with which it learns faster"
            )

        def enter(run_id: str, nnodes: int) -> Replica:
            offset = step - self.passes.step
            is_joinable = loop.is_joinable and is_first and self.models.are_joinable()
            config = RunConfig(run_id, nnodes, offset, length, is_joinable)
            return self._make_replica(config, step, course)

        run = self._open_run(self._starter.found_run(point, enter))
        config, info = run.replica.config, b""
        if config.is_joinable:
            info = join_state.write_run_info(config, self._collectives.recording, self.files.info)
        # A lost machine returns by a restart of all only if it cannot simply join. A framework's
        # checkpoint would not bring the script back to a later run than its first.
        can_resume = is_first or not loop.is_framework
        self._begin_training(info, may_restart and not config.is_joinable and can_resume)
        return run

    def _resumed_step(self, point: ResumePoint) -> int:
        """The step from which a script's own loop resumes, or 0.

        Weights without an optimizer's state usually begin a new job.
        """
        is_resumed = point.has_optimizer_state or self.files.info.restart_count > 0
        # The optimizer's count is the fallback if the script's checkpoint has no record.
        counted = 0 if self.agent.plan.steps else point.optimizer_step
        return (self.files.resumed_step or counted) if is_resumed else 0

    def _join_run(self) -> Position:
        """Lets a late machine enter the others' run. Returns the position of their loop."""
        agent = self.agent
        with self.passes.internal():
            config = join_state.read_run_info(agent.run_info)[0]
            self._open_run(self._make_replica(config, None))
            reply = agent.request(Op.JOIN)
            data = next(filter(None, agent.values_by_rank(reply).values()))
            position = join_state.read_position(data, agent, self.loop)
            self.passes.step = reply.key.step
            self._begin_training(agent.run_info, is_restartable=False)
        step = config.step_offset + self.passes.step
        log(f"this machine trains as node rank {agent.node_rank}, from step {step} on")
        return position

    def _open_run(self, replica: Replica) -> TrainingRun:
        parts = self.agent, self._collectives, self.models, self.loop
        self.run = TrainingRun(*parts, replica, self.reports, self._rescue, self.files, self._stop)
        offset = replica.config.step_offset
        self._rescue.watch(replica.model, offset, self.models.is_sharded)
        self.files.begin_training(lambda: offset + self.passes.step, self._course)
        self.trained_sizes = collections.Counter()
        for each in self.models.trained():
            self.trained_sizes[each.shape] += each.numel()
        return self.run

    def _course(self) -> Course:
        """The run's course, or the last one if the script saves later or on another thread."""
        if self.run is not None and self.is_own_thread():
            self._last_course = self.run.replica.course()
        return self._last_course

    def _begin_training(self, run_info: bytes, is_restartable: bool) -> None:
        self.agent.begin_training(run_info, is_restartable)
        self._collectives.stop_recording()
        self.reports.on_training_start()
        atexit.unregister(self._at_exit)
        atexit.register(self._at_exit)  # it runs before the handlers of the Mesh and of frameworks

    # --- the end of a run ---

    def _has_failed(self) -> bool:
        """Whether the script is ending with an error, after which no average is attempted."""
        error = sys.exc_info()[1] or getattr(sys, "last_value", None)
        is_error = bool(error.code) if isinstance(error, SystemExit) else error is not None
        # `is_waiting` stays true if an exception has interrupted a collective.
        return is_error or Refusal.has_happened or self.agent.is_waiting

    def end_run(self) -> None:
        """Leaves all ranks with the average, or raises RuntimeError after saving the model."""
        if self.run is None or not self.is_own_thread():
            return
        with self.passes.internal():
            are_different = False
            if not self._has_failed():
                # STILL_DIFFERENT: the machines' checksums differ after the average.
                are_different = self.run.averager.on_access(Access.END) == STILL_DIFFERENT
                self.run.replica.warn_of_rare_syncs()
            if are_different:
                self._rescue.save_before_error()
                self.agent.request(Op.LOCAL_BARRIER)
            elif os.path.exists(os.path.join(self.agent.folder, SAVE_MARK)):
                # The agent is ending this healthy script, which may never reach its own save.
                self._rescue.save_before_error()
            self._rescue.stand_in_for_rank_0()
            self.run.ending.at_run_end()
            self._leave_run()
        if are_different:
            raise RuntimeError(
                "the last average has failed, so the model may lack the training of some machines. "
                "The warnings above give the cause"
            )

    def _stop(self) -> None:
        self._is_stopped = True
        self._leave_run()

    def _leave_run(self) -> None:
        if self.run is not None:
            self._course()  # keeps it for a save after the run
            self.run.ending.close()
            self.run.replica.leave()
        self.run = None

    def _at_exit(self) -> None:
        """Ends the run.

        Other machines than the first stay until rank 0 has ended, in case it dies before its save.
        """
        if self._thread[0] != os.getpid():
            return
        self.files.flush()
        self.connect()  # makes this thread the rank's own

        try:
            self.end_run()
            self.reports.on_exit()
            if self.agent.node_rank > 0 and not (self._is_stopped or self._has_failed()):
                self._rescue.outlast_rank_0()
        except SystemExit:
            pass  # the agent has ended, and says why
        except Exception as error:  # Python would print it, and exit with 0
            say(str(error))
            sys.stdout.flush()
            os._exit(1)

    def _save_before_refusal(self) -> None:
        if self.passes.step > _UNSAVED_STEPS_MAX:
            self._save_before_error()

    def _save_before_error(self) -> None:
        """Averages if that is still possible, and writes the model to the rescue file."""
        is_blocked = self.passes.is_in_backward or self.agent.is_waiting
        can_wait = self.is_own_thread() and not is_blocked
        if guards.is_capturing():
            return
        with self.passes.internal():
            if self.run is not None and can_wait:
                self.run.averager.average()
            self._rescue.save_before_error()
            if can_wait:  # the agent ends all ranks when the first one fails
                self.agent.request(Op.LOCAL_BARRIER)
