"""Rank: the state of one process of an unchanged torchrun script under `weightmesh run --ddp`.

DDP averages gradients only within each machine, and the machines sync their weights in the
background, through a Mesh. Hooks in PyTorch report the script's models, passes, updates,
collectives and reads of its weights to this one object, those of a step through step_events.py.
It goes through these stages:

1. init_process_group connects it to the *agent*, which replaces torchrun on this machine.
2. The first training step starts a *run*, the lifetime of one Mesh. A *late* machine, which starts
   while the others train, joins their run instead.
3. Before an evaluation or a save, an *average* gives all machines the same weights.
4. The run ends with an average. run_lifecycle.py implements its start and its end.

`passes` counts the steps, and its `internal` turns the hooks off for our own work. `loop` is the
Trainer of transformers or Lightning, if any. `files` observes the script's checkpoints.
`agent.is_joining` is true on a late machine until its first step. An *access* is a read of the
weights by the script, which may need an average first; see `on_access`.
"""

from __future__ import annotations

import contextlib
import os
import sys
from typing import Callable
from collections.abc import Iterator, Sequence

import torch
from torch.distributed import ProcessGroup

from ..._base import names
from ..agent.hub import FOLDER_VARIABLE
from ..averaging.followers import Follower, Followers
from ..averaging.rescue import Rescue
from ..base import keys
from ..base.daemon_client import Op
from ..base.errors import Refusal, refuse
from ..base.reports import Reports
from ..collectives import differences
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Collectives
from ..collectives.world_ranks import WorldRanks
from ..files.script_files import ScriptFiles
from ..script import guards
from ..script.access_patterns import Access
from ..script.in_place import Wrapper
from ..script.loops import Loop, Position, find_loop
from ..script.models import Models, share_memory
from ..script.passes import Passes
from . import join_state
from .dealing import Dealing
from .run_lifecycle import OwnThread, RunLifecycle
from .training_run import TrainingRun


class Rank:
    """`agent` and the groups exist from init_process_group on, and `run` while models train."""

    agent: AgentClient
    collectives: Collectives
    dealing: Dealing
    # Both have this machine's ranks and the script's backend. The Mesh has a group of its own, so
    # that its broadcasts can never pair up with those of DDP.
    machine_group: ProcessGroup | None = None
    mesh_group: ProcessGroup | None = None  # also None if the machine has one rank
    bound_device: torch.device | None = None  # the `device_id` of init_process_group

    def __init__(self) -> None:
        self.models, self.passes, self.reports = Models(), Passes(), Reports()
        self.followers = Followers(self.models)
        self.guards = guards.Guards(self.models, self.passes)
        self.loop = Loop()
        self.files = ScriptFiles(os.environ[FOLDER_VARIABLE])
        self._start_folder = os.getcwd()
        self._thread = OwnThread()
        self._is_connected = False

    def connect(self) -> None:
        """Connects to the agent at the first init_process_group, and notes the calling thread."""
        if not self._is_connected:
            self.agent = AgentClient(self.passes, self._on_interrupt, self._on_idle)
            self._rescue = Rescue(self.agent, self._start_folder)
            self._runs = RunLifecycle(
                self.agent,
                self.models,
                self.followers,
                self.reports,
                self.files,
                self._rescue,
                self._thread,
            )
            self.collectives = self._runs.collectives
            self.dealing = self._runs.dealing
            self._is_connected = True
            Refusal.save_model = self._runs.save_before_refusal
            if self.agent.is_late:
                # The others are past the collectives of the script's setup, so this machine replays
                # their recorded results.
                _, self.collectives.recording = join_state.read_run_info(self.agent.run_info)
        self._thread.set_to_current()

    def meet_machines(self) -> None:
        """Waits for all machines. The first time, it also warns if they run different scripts."""
        if self.agent.hosts:  # the first meeting has filled it
            torch.distributed.barrier()
        else:
            self.agent.hosts = differences.compare_machines(self.agent, self.collectives)

    def world(self) -> WorldRanks:
        return WorldRanks(self.agent, self.collectives)

    def is_own_thread(self) -> bool:
        return self._thread.is_current()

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

        It is either the *vote*, in which the ranks agree on an average, or a late machine's request
        for our *position*, the state of the Trainer. One rank sends that, and the others send b"".
        """
        with self.passes.internal():
            if self.run is not None and key.is_vote:
                return self.run.averager.voter.on_interrupt(key)
            is_joinable = self.run is not None and self.run.replica.config.is_joinable
            value = b""
            if key.purpose == keys.JOIN and is_joinable and self.agent.is_lowest:
                value = join_state.write_position(self.agent, self.loop, self.dealing)
            self.agent.request(Op.ALL_GATHER, key, value)

    # --- Trainers ---

    @property
    def may_lack_ranks(self) -> bool:
        """Whether ranks may be absent, because the other machines do their work."""
        is_ours = self._is_connected and self.is_own_thread() and torch.distributed.is_initialized()
        return is_ours and self.agent.may_lack_ranks

    def on_new_trainer(self) -> None:
        """Call it before the Trainer looks at the world, which may be smaller than the job's."""
        if int(os.environ["GROUP_WORLD_SIZE"]) < names.replicas_min():
            self.connect()
            self.dealing.claim_all_ranks()

    def on_loop_end(self) -> None:
        if self._is_connected:
            self.dealing.finish()

    # --- runs ---

    @property
    def run(self) -> TrainingRun | None:
        return self._runs.run if self._is_connected else None

    @property
    def trained_sizes(self) -> dict[torch.Size, int]:
        """The number of trained elements for each shape, in the present or the last run."""
        return self._runs.trained_sizes if self._is_connected else {}

    def start_run(self) -> TrainingRun:
        """Starts a run with all present machines, at the step from which the script resumes."""
        return self._runs.start(self.loop, self.mesh_group or self.machine_group)

    def _join_run(self) -> Position:
        return self._runs.join(self.loop, self.mesh_group or self.machine_group)

    def end_run(self) -> None:
        """Leaves all ranks with the average, or raises RuntimeError after saving the model."""
        if self._is_connected:
            self._runs.end()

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
        # After the last step the script may change the model's layers, as when it merges adapters.
        # No average is possible after that, so it takes place now.
        if self.run is not None and self.run.replica.config.is_at_last_step(self.passes):
            self.on_access(Access.HINT)
        with self.passes.internal():
            yield self.collectives

    def wait_for_local_ranks(self, ranks: Sequence[int] | None = None) -> None:
        """Call it before a collective within the machine. None stands for all of its ranks.

        A rank that waits here can be interrupted for an average. Within NCCL or gloo it could not.
        """
        if self.run is None or not self.is_in_script():
            return
        agent = self.agent
        ranks = agent.ranks_of(agent.node_rank) if ranks is None else ranks
        if len(ranks) > 1 and agent.rank in ranks:
            # An empty tuple stands for the whole machine.
            members = tuple(sorted(ranks)) if len(ranks) < agent.local_world_size else ()
            agent.complete(agent.make_request(Op.LOCAL_BARRIER)._replace(members=members))

    # --- models ---

    def copy_module(self, module: torch.nn.Module, with_buffers: bool) -> None:
        """Gives all machines the first machine's weights, as DDP does when it wraps a module."""
        self.wait_for_local_ranks()
        with self.passes.internal():
            if self.run is not None:  # the copy must not discard the other machines' training
                self.run.averager.average()
            if not self.agent.is_joining:  # a late machine gets its weights when it joins the run
                self._runs.starter.copy_module(module, with_buffers)

    def share_weights(self, module: torch.nn.Module) -> None:
        """Gives all ranks the weights and buffers of rank 0."""
        self.copy_module(module, with_buffers=True)
        first = self.agent.ranks_of(self.agent.node_rank)[0]
        with self.passes.internal():
            for each in (*module.parameters(), *module.buffers()):
                torch.distributed.broadcast(each.data, first, self.machine_group)

    def compare_module(self, module: torch.nn.Module) -> None:
        """Checks that all machines have the same sharded model.

        Its weights are copied when the run starts.
        """
        with self.passes.internal():
            self._runs.starter.compare_module(module, with_buffers=False)

    def on_new_model(self, wrapper: Wrapper) -> None:
        """Registers a model that the script has wrapped, and ends the present run.

        The next step begins a new run, with all models that are left by then.
        """
        self.end_run()
        self._rescue.watch(None)  # the last run's model is no longer the one to save on an error
        self.models.add(wrapper)
        self.passes.on_new_model(id(wrapper))
        self.loop = find_loop()
        self.collectives.predict_next_gather = self.loop.predict_next_gather
        if self.agent.is_joining and self.loop.is_joinable:
            self.loop.join_at_start(self._join_run)

    def release_deleted_models(self) -> bool:
        """Ends the run if the script has no wrapper left. Returns whether that may free memory."""
        if not (self._is_connected and self._rescue.holds_model) or self.models.wrappers():
            return False
        if not self.is_in_script() or sys.exc_info()[1] is not None:
            return False
        self.end_run()
        with self.passes.internal():
            self._rescue.release_model()
        return True

    def on_access(self, access: Access) -> None:
        """The script is about to read its weights, so the machines may have to average them.

        An evaluation or a save always asks for that. A *hint*, such as `state_dict()` or a barrier,
        does so only if it does not recur every few steps.
        """
        if self.run is not None and self.is_in_script() and not guards.is_capturing():
            with self.passes.internal():
                self.run.averager.on_access(access)

    def on_read(self) -> None:
        """The script is about to read the values of one parameter."""
        if self.run is not None and self.is_in_script() and not guards.is_capturing():
            with self.passes.internal():
                self.run.averager.on_read()

    def on_follower_access(self, access: Access, find: Callable[[], list[Follower]]) -> None:
        """The script evaluates or saves modules, which find() returns if they follow the model."""
        if self.run is not None and self.is_in_script() and not guards.is_capturing():
            with self.passes.internal():
                if followers := find():
                    self.run.averager.on_follower_access(access, followers)
