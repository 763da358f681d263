"""Replica: the Mesh that syncs one machine's models under `weightmesh run --ddp`.

A Mesh keeps a *global model* that all machines share, and syncs the local weights with it in the
background. Usually the script calls Mesh.step. An unchanged torchrun script does not, so this
subclass differs in three ways:

- The hooks count the script's steps, and `advance_to` makes the Mesh catch up with that count.
- The script alone sets the learning rates, so they are restored after each call of the Mesh.
- It offers the other modules of `ddp` what they need from the Mesh's private parts.

A *run* is the lifetime of one Replica. Its *founders* are the machines that start it, and a *late*
machine joins while they train. An *average* is a blocking sync that makes all machines equal. The
*course* is the state of the sync schedule.

The inherited private parts are:

- `_weights` presents the model's tensors to the C library. Its `ranks` are this machine's ranks,
  and its `holders` are those with the same weights, of which only the first syncs.
- `_replica` is the handle of the C library, and `_training.course` is the sync schedule.
- `_waiting` runs callbacks while a library call blocks, and `_loops.stop` is the last step of a
  `Mesh.until` loop, or None.

A *round* is one sync of all weights. The Mesh's constructor calls `_read_weights` and `_start`, and
each Mesh.step calls `_count_step`.
"""

from __future__ import annotations

import contextlib
import glob
import logging
import os
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, TypeVar
from collections.abc import Iterator

import torch
from torch.distributed import ProcessGroup

from ..._base.advice import is_about_mesh_calls
from ..._checkpoint.global_copy import GlobalCopy
from ..._mesh.mesh import Mesh
from ..._mesh.options import Settings
from ..._model.group_module import GroupWeights
from ..._model.module import ModuleWeights, unwrap
from ..._model.sharded_module import sharded_parts
from ..._native import declarations as c
from ..._native import replica as native
from ..._ranks.process_group import ProcessGroupRanks
from ..base.reports import log
from ..files.save_record import Course
from ..script.models import Models
from ..script.passes import Passes
from .machine_shards import MachineShards

T = TypeVar("T")
# At its end, a run of unknown length gets a warning if it has synced each weight fewer than
# _SYNCS_MIN times, unless it has synced at least every _FEW_LOCAL_STEPS steps.
_SYNCS_MIN, _FEW_LOCAL_STEPS = 8, 10
_GPU_COPIES_VARIABLE = "WEIGHTMESH_GPU_COPIES"  # 1: the library's copies may use GPU memory
_NO_STOP = 2**46  # a step that no run reaches, within the library's limit of 2**47
# The wait for the other machines at the start. It is short, as all have just met in a collective.
_FOUNDING_TIMEOUT_MS = 60_000


class RunConfig(NamedTuple):
    """The settings of a run, which are equal on all machines."""

    run_id: str
    founders: int  # the number of machines that start the run
    step_offset: int  # the step of the Mesh, minus the steps that this process has counted
    length: int  # the run's last step; 0 if it is unknown
    is_joinable: bool  # a late machine can join, because its loop can be moved to the others' step
    needs_all_updates: bool = True  # the syncs wait for a very slow link, which has data of its own

    def is_at_last_step(self, passes: Passes) -> bool:
        """Whether the script has finished the last update of a run whose length is known."""
        return self.step_offset + passes.step == self.length and not passes.awaits_update


def _concerns_script(record: logging.LogRecord) -> bool:
    """A log filter that drops advice on how to call the Mesh, which this script never does."""
    return not is_about_mesh_calls(record)


def _is_not_about_minority(record: logging.LogRecord) -> bool:
    """A log filter for a job that ends by itself where another side may have trained on."""
    return not getattr(record, "is_about_minority", False)


class Replica(Mesh):
    """`group` has this machine's ranks. `start_step` is None for a late machine.

    is_awaited() returns whether another machine waits for this one to average. A step then stops
    waiting for that machine, which would otherwise be a deadlock.
    """

    if TYPE_CHECKING:
        _weights: ModuleWeights
        _replica: native.Replica

    def __init__(
        self,
        models: Models,
        config: RunConfig,
        group: ProcessGroup | None,
        start_step: int | None,
        is_awaited: Callable[[], bool],
        resumed_course: Course | None = None,
    ) -> None:
        self._resumed_course = resumed_course and {**resumed_course, "step": start_step}
        logging.getLogger("weightmesh").addFilter(_concerns_script)
        if config.needs_all_updates:
            logging.getLogger("weightmesh").addFilter(_is_not_about_minority)
        self.config, self._is_awaited = config, is_awaited
        # The last sync has brought weights of our step or a later one. See `_count_step`.
        self._is_behind_others = False
        # A late machine passes the steps before this one without training. The library must not
        # take their tiny moves for the normal size of an update.
        self.first_trained_step = _NO_STOP if start_step is None else 0
        modules = models.begin_run()
        wrapped = modules if len(modules) > 1 else modules[0]
        self.model: torch.nn.Module = unwrap(wrapped, in_group=True)
        self.is_sharded = models.is_sharded
        for part in sharded_parts(self.model):
            part.reshard()
        # Only a late machine needs the optimizers' state from the Mesh.
        self._optimizers = models.optimizers() if config.is_joinable else []
        # Tensors that DDP does not sync, each with a copy of this rank's own values. The Mesh's
        # constructor overwrites them with those of local rank 0, so they are restored after it.
        local = {
            id(each): (each, each.to("cpu", copy=True)) for each in models.rank_local_tensors()
        }
        named = [*self.model.named_parameters(), *self.model.named_buffers()]
        with models.unfrozen(), self._keeping_rates():
            super().__init__(
                self.model,
                config.run_id,
                replicas_min=config.founders,
                local_steps="auto",
                state={f"optimizer {k}": each for k, each in enumerate(self._optimizers)},
                local=[glob.escape(name) for name, each in named if id(each) in local],
                group=group,
                start_step=start_step or 0,
                start_patience_ms=None if start_step is None else _FOUNDING_TIMEOUT_MS,
            )
        for tensor, own in local.values():
            if not torch.equal(tensor.cpu(), own):
                tensor.data.copy_(own)
        self._first_step = self.steps
        # Another rank may request an average between a forward and a backward pass. This flag keeps
        # the tensors' version counters unchanged, so that autograd still accepts that graph.
        self._weights.allows_open_graphs = True
        self._training.run_steps = config.length
        self._training.takes_samples = False  # the script writes the checkpoints

    def _read_weights(self, *arguments: Any) -> ModuleWeights:
        """Overrides Mesh: wraps the model for the library. Unlike Mesh, it takes any DeviceMesh."""
        model, frozen, group, masters, local, share_moments = arguments
        if self.is_sharded:
            weights: ModuleWeights = MachineShards(model, local, group)
        elif group.size() > 1:
            weights = GroupWeights(model, frozen, masters, local, group, share_moments)
        else:
            weights = ModuleWeights(model, frozen, masters, local, share_moments)
        weights.undoing = None  # the ranks judge that together, in their votes
        weights.stop_advising()
        if os.environ.get(_GPU_COPIES_VARIABLE) != "1":  # the script may fill its GPU
            weights.keep_copies_on_host()
        return weights

    def _start(self, settings: Settings) -> None:
        """Overrides Mesh: starts the run with the course of the script's resumed checkpoint."""
        # Mesh._start resumes from `_record`, which usually comes from a checkpoint of the Mesh.
        self._record = self._resumed_course or None
        settings.options["needs_all_updates"] = int(self.config.needs_all_updates)
        super()._start(settings)

    def course(self) -> Course:
        """The state of the sync schedule and the outer optimizer, which a resume needs."""
        return dict(self._training.course.record())

    def synced_step(self) -> int:
        """This machine's training before that step is in the global model."""
        return max(self.steps - int(self._replica.look().unsynced_steps), 0)

    def set_samples(self, samples: float) -> None:
        """The syncs weight each machine by its samples in a step, in any common unit."""
        self._weights.loaded.samples = samples

    def advance_to(self, step: int) -> None:
        """Calls Mesh.step until the Mesh has reached `step`, as this process counts it.

        An average or a rejoin may have moved the Mesh to either side of that step.
        """
        target, course = self.config.step_offset + step, self._training.course
        count = target - self.steps
        if count <= 0:
            return
        # The library paces its traffic by the time of a step. `lap` is the time since the last
        # call, which is spread evenly over the steps to catch up.
        seconds = course.lap() / count
        # A blocked step polls this function, and stops waiting when it returns True.
        self._waiting.ends_wait = lambda: self.status != "alone" and self._is_awaited()
        try:
            with self._keeping_rates():
                for _ in range(count):
                    if self.steps < target:  # one call may skip steps; see `_count_step`
                        course.add_to_lap(seconds)
                        self._weights.is_idle = self.steps < self.first_trained_step
                        self.step()
        finally:
            self._waiting.ends_wait = bool  # the default, which always returns False

    def _count_step(self, loss: object) -> Any:
        """Overrides Mesh: counts one step, or skips ahead if this machine has fallen behind.

        After this machine has paused, the library skips to the other machines' present round. The
        Mesh's step must follow. Otherwise this machine would wait for their later steps in each
        round, while they wait for it in each collective. The library moves the step only within a
        loop that has a last step, so `_loops.stop` pretends such a loop for this call.
        """
        if self._is_behind_others:
            self._loops.stop = self.config.length if self.config.length > self.steps else _NO_STOP
        try:
            result = super()._count_step(loss)
        finally:
            self._loops.stop = None
        if result.heard:  # the highest step among the weights that this sync has received
            self._is_behind_others = result.heard >= self._training.course.step
        return result

    def average(self) -> None:
        """Replaces the weights by the average of all machines, through Mesh.consensus.

        The caller must compare checksums to see whether that has worked. The result of `consensus`
        does not tell, because it is also False when fewer than half of the machines are left.
        """
        # Marks the weights as changed, without naming any as replaced. Otherwise a machine that has
        # not trained since the last average would take the call for a repetition, and return before
        # the others have come.
        self._weights.note_loaded([])
        with self._keeping_rates():
            self.consensus()

    def _consensus_step(self) -> int:
        """Overrides Mesh: the ranks have voted to average now, so no call means an earlier step.

        Otherwise the library might take this rank for a late loop, and let the others wait in vain.
        """
        return self.steps

    def fits_model(self) -> bool:
        """False if the script has moved the model or changed its layers."""
        try:
            # Reading the tensors' addresses raises if they no longer match the registered ones.
            with self._weights.shown(by_touch=True):
                return True
        except (TypeError, ValueError):
            return False

    def on_large_edit(self, replaced: list[torch.Tensor]) -> None:
        """Tells the library that the script itself has changed these parameters.

        Otherwise it would take a reset for divergence, and a move that is alike on all machines for
        a sign of equal batches.
        """
        self._weights.note_loaded(replaced)

    def has_replaced_weights(self) -> bool:
        """Whether load_state_dict or a large edit has replaced weights since the last sync."""
        return bool(self._weights.has_loads())

    def global_values(
        self, parameters: list[torch.Tensor]
    ) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields each parameter that this rank syncs, with its value in the global model."""
        is_syncing_rank = self._weights.holders.rank == 0
        if not parameters or not is_syncing_rank or not self.fits_model():
            return
        wanted = set(map(id, parameters))
        # A stretch says where one tensor lies in the flat global model.
        for stretch in (each for each in self._weights.stretches() if id(each.value) in wanted):
            value = GlobalCopy([stretch], self._replica.read_global)(stretch.value)
            if value is not None:
                yield stretch.value, value

    def broadcast_within_machine(self, tensors: list[torch.Tensor]) -> None:
        """Gives all local ranks the values of the rank that syncs them. All local ranks call it."""
        if isinstance(self._weights, MachineShards):
            # Under FSDP2, `pass_on` copies each shard to the other local ranks that hold it.
            self._weights.ranks.on_all(bool)  # a barrier
            self._weights.pass_on()
        elif isinstance(ranks := self._weights.holders, ProcessGroupRanks):
            ranks.on_all(bool)  # a barrier on gloo, because a long wait in NCCL would time out
            ranks.broadcast([each.data for each in tensors])

    def from_first_rank(self, value: T) -> T:
        """All ranks of the machine call it. Returns the `value` of local rank 0."""
        return self._weights.ranks.on_first(lambda: value)

    def serve_joiners(self) -> None:
        """Sends the model to machines that need it.

        The one for which this machine waits may be among them.
        """
        # While FSDP2 has gathered the weights, one rank must not use them alone. It would reshard
        # them, and wait forever in the next gather.
        is_gathered = isinstance(self._weights, MachineShards) and self._weights.is_gathered()
        if not is_gathered:
            # `look` checks for waiting machines, and `serve` sends them the model.
            self._replica.look()
            self._replica.serve()

    def report_wait(self, seconds: float) -> None:
        """Tells the daemon, for its status page, how long this rank has waited in collectives."""
        self._replica.tell(c.TELL_COLLECTIVE, seconds)

    def show_loss(self, loss: float) -> None:
        self._replica.tell(c.TELL_LOSS, loss)

    # These four pass operators' requests to save or stop, and their answers, to the library.
    def poll_request(self) -> native.Request:
        return self._replica.poll_request()

    def stops_at_next_save(self) -> bool:
        return self._replica.stops_at_next_save()

    def report_resume_step(self, step: int) -> None:
        self._replica.report_resume_step(step)

    def report_checkpoint(
        self, ticket: int, step: int, path: str, error: str | None = None
    ) -> None:
        self._replica.report_checkpoint(ticket, step, path, error)

    def warn_of_rare_syncs(self) -> None:
        """At the end of a run of unknown length, suggests --steps if it has synced too rarely."""
        steps = self.steps - self._first_step
        # `local_steps` is the number of steps between two syncs of one weight.
        is_rare = self.local_steps > max(_FEW_LOCAL_STEPS, steps / _SYNCS_MIN)
        has_reached_length = 0 < self.config.length <= self.steps
        if is_rare and self.config.founders > 1 and not has_reached_length:
            log(
                f"the job has synced too rarely, about every {self.local_steps} of its {steps} "
                f"steps, so its model may be worse than one machine's. With --steps {steps} it "
                "waits for the link"
            )

    @contextlib.contextmanager
    def _keeping_rates(self) -> Iterator[None]:
        """Restores the learning rates afterwards, because a join replaces the optimizers' state."""
        rates = [[group.get("lr") for group in each.param_groups] for each in self._optimizers]
        yield
        for optimizer, own in zip(self._optimizers, rates):
            for group, rate in zip(optimizer.param_groups, own):
                if rate is not None:
                    group["lr"] = rate
