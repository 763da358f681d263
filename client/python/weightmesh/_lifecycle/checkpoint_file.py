"""Tracks whether the file of `Mesh(checkpoint=)` is up to date, and starts its writes.

At step boundaries the Checkpointer passes a SavePlan, whose `write` names one of these kinds:

- PERIODIC runs in the background. It stores a snapshot of the *global model*, the one that all
  replicas share under local_steps="auto". If replicas share the file, they elect one writer.
- OWN is the same, but this replica writes without an election.
- LAST comes before an exit, and needs no snapshot. It stores the replica's own weights, which also
  contain the steps since its last sync.

The plan's `sequel` says whether the script continues, stops or exits afterwards.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.

The Checkpointer calls `write` for a plan without a global average, and `write_together` after an
average or at the end of the run. `write_unsaved_steps` is for a loop that has ended without notice.

`saver.progress()` says how far the training is: the step, whether the weights are a global average
(`is_agreed`), and the schedulers' counts. `controller.writes` runs one write at a time. Its
`is_incomplete` says that the last one has failed or was cancelled, and note() restarts the interval
without a write. `weights.shard` is None unless the model is under FSDP2.
"""

from __future__ import annotations

import functools
import logging
import time
from typing import NoReturn

from .._base.model_version import ModelVersion
from .._base.trainer_events import publish_save
from .._base.types import Model
from .._checkpoint.election import Election
from .._checkpoint.options import CheckpointOptions
from .._checkpoint.saver import Saver, SaveReason
from .._model.protocol import ModelWeights
from .._native import declarations as c
from .._native.saving import SavePlan
from .._storage.capture import NoRoom
from .._storage.entries import Header, Saved
from .._storage.lease import Lease
from .._storage.locations import full_name
from .controller import Controller
from .writes import Save

_log = logging.getLogger("weightmesh")


class CheckpointFile:
    """The checkpoint file of one Mesh. `saved` is the version that it holds at the start.

    In all methods, `in_step` says that the script has not yet stepped its schedulers.
    `weights.holders` are the ranks with the same weights, of which only rank 0 writes.
    """

    def __init__(
        self,
        options: CheckpointOptions,
        saver: Saver,
        weights: ModelWeights,
        controller: Controller,
        saved: ModelVersion | None,
    ) -> None:
        self._options, self._saver, self._weights = options, saver, weights
        self._controller, self._writes = controller, controller.writes
        progress = saver.progress()
        # What the file holds once the running write has succeeded. None: it is outdated.
        self._saved = progress if progress.step == (saved.step if saved else 0) else None
        # The progress at the start, if the file held a global average then. As long as no step
        # follows, that file has the final model already.
        self._resumed_average = self._saved if saved and saved.is_agreed else None
        self._last_written_step = progress.step  # of the last write, by any replica
        self._lacks_local_steps = False  # that write stored the global model, not our weights
        self._shapes = _shapes_of(weights.model)
        self._has_warned_of_stall = False
        self.election: Election | None = None  # chooses the writer while a periodic write is due
        self._writes.saved = saved and Saved(saved.step, full_name(options.path))

    def is_behind(self) -> bool:
        """Whether the file lacks some of this replica's training."""
        self._writes.is_running()  # collects the result of a finished background write
        return self._writes.is_incomplete or self._saved != self._saver.progress()

    def mark_saved(self) -> None:
        self._saved = self._saver.progress()
        self._lacks_local_steps = False
        self._last_written_step = self._saved.step

    def mark_outdated(self) -> None:
        self._saved = None

    def cancel(self) -> None:
        self._end_election()
        self._writes.cancel()

    def wait(self) -> None:
        self._end_election()
        self._writes.wait()

    def write(self, plan: SavePlan, in_step: bool) -> None:
        """Starts the write that `plan` asks for, unless the file is up to date.

        In a DDP group no rank waits for another. Under FSDP2 this blocks until all have written.
        """
        if plan.write == c.Write.LAST_WRITE:
            if not self._needs_last_write():
                self.wait()  # a running write has everything, unless it fails
            if self._needs_last_write():
                self._start(plan, in_step)
        # Only rank 0 takes part in an election. For the other ranks `_start` writes nothing.
        elif plan.write == c.Write.OWN_WRITE or self._weights.holders.rank > 0:
            self._start(plan, in_step)
        elif self.is_behind():
            self._start_if_elected(plan, in_step)
        else:
            self._writes.note(None)

    def write_together(self, plan: SavePlan, is_agreed: bool, in_step: bool) -> None:
        """Writes after a global average, or at the end of the run. It blocks on all ranks.

        `is_agreed` says that the average has succeeded.
        """
        self.mark_saved()
        stops = plan.sequel == c.Sequel.STOP
        # The job has resumed from its final average, and has not trained since. The average that
        # has just run does not count as progress.
        has_final_model = self._resumed_average == self._saver.progress()._replace(is_agreed=False)
        if stops or not has_final_model:
            path, frozen = self._options.path, self._options.frozen
            # If the write for a stop fails, the job goes on, so it needs no long retries.
            reason = SaveReason.REPEATABLE if stops else SaveReason.LAST
            save = functools.partial(
                self._saver.save, path, frozen, is_agreed, reason, wants_own=True, in_step=in_step
            )
            self._controller.write(plan, lambda _: save())

    def write_unsaved_steps(self) -> None:
        """Writes the steps of a loop that has not reached its end."""
        # A resume could not load a model whose parameters differ from those that it builds.
        if self.is_behind() and _shapes_of(self._weights.model) != self._shapes:
            self.warn_of_unsaved_steps("the script has changed the model's parameters since")
        else:
            self.write(SavePlan(write=c.Write.LAST_WRITE), in_step=False)
        self.wait()

    def warn_of_unsaved_steps(self, cause: str) -> None:
        if self._weights.ranks.rank == 0:
            _log.warning(
                "%s lacks the last steps: %s. Call mesh.leave() right after the training",
                *(self._options.path, cause),
            )

    def _needs_last_write(self) -> bool:
        return self.is_behind() or self._lacks_local_steps

    def _end_election(self) -> None:
        election, self.election = self.election, None
        if election is not None:
            election.cancel()

    def _start_if_elected(self, plan: SavePlan, in_step: bool) -> None:
        """Polls the election in each step, until this replica or another has done the due write."""
        path = self._options.path

        def poll() -> tuple[bool, Header | None, float]:
            if self.election is None:
                self.election = self._saver.elect(
                    path, self._last_written_step, self._options.every_seconds
                )
            return self.election.is_over, self.election.recent, self.election.write_seconds

        # `recent` is the header of a file that another replica has just written, or None.
        is_over, recent, seconds = self._saver.writers.on_first(poll)
        if not is_over:
            return
        election, self.election = self.election, None
        if recent is None:  # this replica has won
            return self._start(plan, in_step, election.lease if election else None)
        # Another replica has written the file, so report its result as ours.
        self.mark_outdated()  # that file lacks our own steps, so a last write is still needed
        self._last_written_step = step = recent.version.step
        self._writes.note(
            Saved(step, full_name(path)), max(time.time() - recent.saved_at, 0), seconds
        )
        publish_save(full_name(path), step)

    def _start(self, plan: SavePlan, in_step: bool, won_lease: Lease | None = None) -> None:
        """Takes a snapshot and starts the write. An error is reported as a failed write."""
        self._end_election()
        self.mark_outdated()  # in case a second Ctrl-C interrupts this method
        reason = SaveReason.LAST if plan.write == c.Write.LAST_WRITE else SaveReason.REPEATABLE
        try:
            save, has_copy = self._prepare(reason, in_step, won_lease)
        except Exception as error:  # such as NaN weights; then let a running write finish
            if won_lease is not None:
                won_lease.close()
            self.wait()
            # A write that only raises lets the Controller report the error like any other.
            save, has_copy = functools.partial(_raise, error), False
        # Before an exit the write also runs in the background, so that the replica can leave its
        # run meanwhile. Other last writes stay on this thread, where a second Ctrl-C can end them.
        in_background = self._weights.shard is None and (has_copy or plan.sequel == c.Sequel.EXIT)
        if in_background:
            self._weights.wait()  # the writing thread uses another CUDA stream
        self._controller.write(plan, save, in_background)
        self.mark_saved()
        self._lacks_local_steps = reason != SaveReason.LAST and self._saver.has_global_model

    def _prepare(
        self, reason: SaveReason, in_step: bool, won_lease: Lease | None
    ) -> tuple[Save, bool]:
        """Returns the write, and whether the training may go on beside it."""
        if self._weights.holders.rank > 0:
            return (lambda _: None), False
        arguments = self._options.path, self._options.frozen, reason, in_step, won_lease
        if reason != SaveReason.LAST:
            try:
                return self._saver.prepare_own(*arguments, goes_on=True), True
            except NoRoom as error:
                if not self._has_warned_of_stall:
                    _log.warning(
                        "the training waits for each checkpoint: %s. Add memory", str(error)
                    )
                self._has_warned_of_stall = True
        return self._saver.prepare_own(*arguments, goes_on=False), False


def _raise(error: Exception, *unused: object) -> NoReturn:
    raise error


def _shapes_of(model: Model) -> list[tuple[object, ...]]:
    named = model.named_parameters() if hasattr(model, "named_parameters") else model.items()
    return [(name, value.shape, value.dtype) for name, value in named]
