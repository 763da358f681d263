"""Fit: decides when a Lightning Trainer with a MeshCallback syncs, averages, saves and stops.

A *run* is one model's training on several machines. Each has a copy, a *replica*, and all share the
run's step. The replicas' weights differ between syncs, so a *global average* makes them equal
before a validation or a save. A *saver* is a ModelCheckpoint, and a *stopper* an EarlyStopping.

`_replica.stop_handler.plan` says what to save after this step. Its `write` is LAST before an exit,
and `averages` says that a global average comes first. A signal `is_urgent` if it leaves no time for
one. `mesh.should_stop` means that some replica has stopped the run early. `mesh.dropped_run` names
the run of a loaded checkpoint whose weights our run has replaced.
"""

from __future__ import annotations

import functools
import os
from typing import Any

import torch

from .._mesh.loops import not_the_final_model
from .._native import declarations as c
from .._ranks.process_group import world_ranks
from .._ranks.ranks import Ranks
from ._averages import Average
from ._framework_replica import FrameworkReplica, Record, Settings
from ._lightning_checkpoints import Checkpoints
from ._lightning_package import callbacks_of, pl
from ._lightning_position import Position, max_epochs
from ._lightning_progress import Progress
from ._lightning_resume import make_exit
from ._lightning_schedule import divides, next_stop, validates_after
from ._resume_marker import ResumeMarker


class Fit:
    """One call of Trainer.fit. It joins the run at once, and MeshCallback calls `leave` last.

    `record` is the Mesh's state from the loaded checkpoint.
    """

    def __init__(
        self,
        trainer: pl.Trainer,
        settings: Settings,
        record: Record | None,
        marker: ResumeMarker | None,
    ) -> None:
        self._trainer: Any = trainer  # its annotations lack attributes such as log_every_n_steps
        ranks = world_ranks(trainer.world_size)
        self._progress = Progress(trainer)
        self._checkpoints = Checkpoints(trainer, ranks, marker, lambda: self._replica)
        self._averages_checkpoints = settings.averages_checkpoints
        self._averaged_savers = self._checkpoints.savers if settings.averages_checkpoints else []
        self._stoppers = callbacks_of(trainer, pl.callbacks.EarlyStopping)
        self._has_stepped = False
        self._show_loss_at = 0  # the next step at which to report the loss
        self._loaders: Any = None  # the loaders that already have their own order
        self._replica: FrameworkReplica = self._join_run(settings, record, ranks)
        self.mesh, self.record = self._replica.mesh, self._replica.record
        if self.mesh.dropped_run is not None:
            self._forget_dropped_run()
        self._checkpoints.begin()
        if max_epochs(trainer) > 0:
            self._replica.explain_epochs(max_epochs(trainer))
        self.give_own_data_order()
        if self._needs_average():  # the others may be about to save
            self._replica.average()
        if self._has_run_ended():  # this replica has joined too late to train
            self._progress.end_at(self._replica.steps)
            trainer.should_stop |= self.mesh.should_stop

    def give_own_data_order(self) -> None:
        """Call it in each epoch, because Lightning may create new loaders."""
        loop = self._trainer.fit_loop
        if loop._combined_loader is not self._loaders:
            self._loaders = loop._combined_loader
            changed = [self._replica.give_own_data_order(each) for each in self._loaders.flattened]
            if any(changed):
                iter(loop._data_fetcher)  # its workers have drawn the first order already

    def end_batch(self, loss: torch.Tensor | None) -> None:
        """After each batch: syncs, follows the run's step, and saves or exits if that is due."""
        if self._progress.count_step():
            self._sync(loss, self._progress.position)
            self._carry_out_save_plan()
        if self._averages_checkpoints and self._checkpoints.is_timed_save_due():
            self.average()
            self.follow_run(is_before_batch=False)

    def end_validation_batch(self) -> None:
        """Leaves a validation early if a signal has come."""
        if self._replica.stop_handler.is_signalled():
            self._checkpoints.mark_interrupted()
            self._replica.stop_handler.leave_evaluation(functools.partial(make_exit, self._trainer))

    def end_epoch(self) -> None:
        if self._averages_after_epoch(self._trainer.current_epoch):
            self.average()

    def average(self) -> None:
        """Does a global average, which also delivers another replica's early stop."""
        if self._has_stepped:  # a resumed Trainer may repeat a validation that no peer does
            self._replica.average()
            self._trainer.should_stop |= self.mesh.should_stop

    def follow_run(self, is_before_batch: bool) -> None:
        """Moves the Trainer and its per-epoch schedulers to the run's step, if it is elsewhere."""
        self._progress.move_to(self._replica.steps, is_before_batch)
        self._trainer.should_stop |= self.mesh.should_stop

    def finish(self) -> None:
        """Ends the training with a global average, and with the best checkpoint of all replicas."""
        # A Timer also sets should_stop, but only for this replica.
        has_triggered = self._trainer.should_stop and any(map(_has_triggered, self._stoppers))
        if has_triggered and not self._has_run_ended():
            self._replica.stop_run()
        self._replica.average()
        if self._replica.mesh._lacks_training and not self._replica.stop_handler.is_signalled():
            path = os.path.join(self._trainer.default_root_dir, "weightmesh-unfinished.ckpt")
            self._trainer.save_checkpoint(path)
            raise not_the_final_model(path)
        if self._has_run_ended() and self._replica.has_averaged:
            self._checkpoints.take_best_of_run()
        if self._replica.stop_handler.is_signalled():
            # The signal will end the script before its last lines have run.
            self._checkpoints.mark_interrupted()
        elif self._has_run_ended():
            self._checkpoints.mark_finished()

    def abort(self) -> None:
        """An exception ends the training. Saves first if a signal has caused it."""
        if self._replica.stop_handler.is_signalled():
            self._checkpoints.mark_interrupted()
            if self._replica.stop_handler.may_save_at_error() and self._has_stepped:
                self._save_for_resume(averages=False)

    def leave(self) -> None:
        self._checkpoints.release()
        self._replica.leave()

    def _join_run(
        self, settings: Settings, record: Record | None, ranks: Ranks
    ) -> FrameworkReplica:
        """Joins the run. Averaging callbacks are added to the model, so that they are synced."""
        model: torch.nn.Module = self._trainer.lightning_module
        callbacks, progress = callbacks_of(self._trainer, object), self._progress
        local = settings.options.get("local", ())
        local = [local] if isinstance(local, str) else local
        # An Average presents a callback's averaged model, such as an EMA, as a module.
        averages = [Average(each, local) for each in callbacks if Average.fits(each)]
        if averages:
            model = torch.nn.ModuleDict({"model": model, "averages": torch.nn.ModuleList(averages)})
            local = [f"model.{pattern}" for pattern in local]
            settings = settings._replace(options={**settings.options, "local": local})
        others = [each for each in callbacks if not Average.fits(each)]
        step = progress.position.step
        start = step, (record if step else None)
        state = progress.make_mesh_state()
        return FrameworkReplica(model, settings, state, start, ranks, others, progress.last_step)

    def _forget_dropped_run(self) -> None:
        """Forgets the scores in a loaded checkpoint of another run, whose weights were replaced.

        They would stop this run early, or pass that run's model off as this run's best.
        """
        self._checkpoints.forget_loaded()
        for stopper in self._stoppers:
            new = pl.callbacks.EarlyStopping(stopper.monitor, mode=stopper.mode).state_dict()
            stopper.load_state_dict({**stopper.state_dict(), **new, "patience": stopper.patience})

    def _sync(self, loss: torch.Tensor | None, position: Position) -> None:
        """Counts the optimizer step that has led to `position`, and syncs if that is due."""
        self._has_stepped = True
        self._show_loss(loss, position.step)
        self._checkpoints.report_new()
        self._replica.step(loss, self._next_stop(position))
        if self._needs_average() and not self._replica.stop_handler.is_urgent:
            self._replica.average()  # before `follow_run`, because it may change the step
        self.follow_run(is_before_batch=False)

    def _show_loss(self, loss: torch.Tensor | None, step: int) -> None:
        """Reports the loss only as often as Lightning logs, because reading it syncs the GPU."""
        every = self._trainer.log_every_n_steps
        if every and step >= self._show_loss_at and torch.is_tensor(loss) and loss.numel() == 1:
            self._show_loss_at = step + every
            # Lightning has divided the loss by the number of batches in a step.
            self.mesh.show_loss(loss.item() * self._trainer.accumulate_grad_batches)

    def _carry_out_save_plan(self) -> None:
        plan = self._replica.stop_handler.plan
        if plan.write == c.Write.LAST_WRITE:  # a signal or a stop ends the training
            self._checkpoints.mark_interrupted()
            self._save_for_resume(plan.averages)
            own_exit = functools.partial(make_exit, self._trainer)
            # `conclude` raises if the script must exit, and returns whether the loop must end.
            self._trainer.should_stop |= self._replica.stop_handler.conclude(own_exit)
        elif plan.write:  # an operator has asked for a checkpoint
            self._save_for_resume(self._averages_checkpoints)

    def _save_for_resume(self, averages: bool) -> None:
        """Saves for a signal or an operator, after a global average if `averages`."""
        if averages:
            self.average()
            self.follow_run(is_before_batch=False)
        self._checkpoints.save_for_resume()

    def _has_run_ended(self) -> bool:
        return self._progress.is_complete_at(self._replica.steps) or self.mesh.should_stop

    def _next_stop(self, now: Position) -> int:
        """The next step at which Lightning validates, saves or ends an epoch.

        A slow replica may skip steps to keep up with the run, but never this one.
        """
        save_intervals = [each._every_n_train_steps for each in self._checkpoints.savers]
        return next_stop(self._trainer, now, save_intervals)

    def _needs_average(self) -> bool:
        """Whether Lightning validates or saves right after this step, and so needs an average."""
        trainer, now = self._trainer, self._progress.position_at(self._replica.steps)
        if now.batch == 0:  # this epoch has had no step yet
            return False
        if now.batch >= trainer.num_training_batches and self._averages_after_epoch(now.epoch):
            return True
        savers = self._averaged_savers
        if any(divides(saver._every_n_train_steps, now.global_step) for saver in savers):
            return True
        return validates_after(trainer, now)

    def _averages_after_epoch(self, epoch: int) -> bool:
        """Whether a saver or a stopper acts at the end of this epoch."""
        saves = any(divides(saver.every_n_epochs, epoch + 1) for saver in self._averaged_savers)
        return saves or any(stopper._check_on_train_epoch_end for stopper in self._stoppers)


def _has_triggered(stopper: pl.callbacks.EarlyStopping) -> bool:
    """Whether this EarlyStopping has asked the Trainer to stop."""
    reason = getattr(stopper, "stopping_reason", None)  # from Lightning 2.6 on
    return bool(stopper.stopped_epoch if reason is None else reason.value)
