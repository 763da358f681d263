"""Training: decides when a transformers Trainer with a MeshCallback syncs, averages and stops.

A *run* is one model's training on several machines. Each has a copy, a *replica*, and all share the
run's step. The replicas' weights differ between syncs, so a *global average* makes them equal
before an evaluation or a save. While the *marker* file is active, the next `train` resumes.

In each step MeshCallback calls `step` first. Then the Trainer calls the hooks: `on_step_end`,
`on_evaluate`, and after a save `on_save`. `finish` or `abort` ends the training.

`_replica.stop_handler.plan` says what to save after this step. Its `write` is LAST before an exit,
and `averages` says that a global average comes first. A signal `is_urgent` if it leaves no time for
one. `mesh.should_stop` means that some replica has stopped the run early. `mesh.dropped_run` names
the run of a loaded checkpoint whose weights our run has replaced.
"""

from __future__ import annotations

import os
from typing import Any, NoReturn
from collections.abc import Sized

import torch
import transformers

from .._mesh.loops import not_the_final_model
from .._native import declarations as c
from .._native.saving import SavePlan
from .._ranks.process_group import world_ranks
from ._framework_replica import FrameworkReplica, Settings
from ._resume_marker import ResumeMarker
from ._shared_folder import SharedFolder
from ._transformers_epochs import EpochLoop
from ._transformers_progress import Progress
from ._transformers_saver import RECORD, Saver

_UNFINISHED = "weightmesh-unfinished"  # a folder for the model of a training that ends too early


class Training(transformers.TrainerCallback):
    """One call of Trainer.train.

    It adds itself as the last callback, so that its hooks see what all other callbacks have
    decided.
    """

    def __init__(
        self,
        epochs: EpochLoop,
        settings: Settings,
        loader: Sized,
        marker: ResumeMarker | None,
    ) -> None:
        self._epochs = epochs
        self._trainer = trainer = epochs.trainer
        self._marker = marker
        self._is_cut_short = False  # by SIGUSR1, or by a stop after which `train` returns
        self._averages_checkpoints = settings.averages_checkpoints
        self._args, self._state = trainer.args, trainer.state
        self._progress = Progress(trainer, loader)
        # The sync schedule of local steps uses the loss of each step.
        self._needs_loss = settings.options.get("local_steps") is not None
        self._loss_sum: torch.Tensor | None = None  # the Trainer's sum of losses before the step
        # The Trainer was about to stop before the present evaluation, so that is no early stop.
        self._was_ending = False
        self._is_between_epochs = False
        state = {"optimizer": trainer.optimizer, "scheduler": trainer.lr_scheduler}
        start = self._state.global_step, self._state.stateful_callbacks.get(RECORD)
        ranks, callbacks = world_ranks(self._args.world_size), trainer.callback_handler.callbacks
        folder = SharedFolder(self._args.output_dir, ranks)
        self._replica = FrameworkReplica(
            trainer.model, settings, state, start, ranks, callbacks, lambda: self._state.max_steps
        )
        self.mesh = self._replica.mesh
        if self.mesh.dropped_run is not None:
            self._forget_dropped_run()
        self._replica.give_own_data_order(loader)
        if self._args.max_steps <= 0:
            self._replica.explain_epochs(self._args.num_train_epochs)
        self._saver = Saver(trainer, folder, self._replica, marker)
        self._trainers_log_save_evaluate = trainer._maybe_log_save_evaluate
        trainer._maybe_log_save_evaluate = self._log_save_evaluate
        trainer._save_checkpoint = self._saver.save_checkpoint
        callbacks.append(self)
        self._catch_up()
        if self._has_run_ended():
            epochs.skip()
            self._end_loop()
        else:
            epochs.lift_limit()  # on_epoch_end decides instead

    def step(self) -> None:
        """Syncs after an optimizer step, and moves the Trainer to the run's step."""
        loss = None if self._loss_sum is None else self._trainer._tr_loss - self._loss_sum
        self._replica.step(loss, self._progress.next_stop())
        self._follow_run()

    def finish(self) -> None:
        """Ends a training that has returned, with the best model of all replicas if wanted."""
        try:
            has_run_ended = self._has_run_ended()
            if self._progress.has_gone_back and not self._trainer.control.should_training_stop:
                self._fail_at_early_end()
            if self.mesh._lacks_training and not self._replica.stop_handler.is_signalled():
                raise not_the_final_model(self._save_unfinished())
            if self._args.load_best_model_at_end and has_run_ended and self._replica.has_averaged:
                self._saver.take_best()
            if self._replica.stop_handler.is_signalled():
                # The signal will end the script before its last lines have run.
                self._activate_marker()
            elif self._marker is not None:
                if has_run_ended:  # then the next `train` starts anew
                    self._marker.is_active = False
                self._marker.finish()
        finally:
            self.leave()

    def abort(self) -> None:
        """An exception ends the training. Saves first if a signal has caused it."""
        stop_handler = self._replica.stop_handler
        try:
            has_left = self not in self._trainer.callback_handler.callbacks
            if not has_left and stop_handler.is_signalled():
                self._activate_marker()
                is_unsaved = self._saver.saved_step != self._state.global_step
                # With several ranks no save is possible here, because the others may be anywhere.
                if stop_handler.may_save_at_error() and is_unsaved:
                    self._trainer._save_checkpoint(self._trainer.model, None)
        finally:
            self.leave()

    def leave(self) -> None:
        """Removes our patches from the Trainer, and leaves the run. A second call does nothing."""
        callbacks = self._trainer.callback_handler.callbacks
        if self in callbacks:
            callbacks.remove(self)
            del self._trainer._save_checkpoint, self._trainer._maybe_log_save_evaluate
            self._replica.leave()

    def on_log(self, *unused: object, **parts: Any) -> None:
        if "loss" in parts["logs"]:
            self.mesh.show_loss(float(parts["logs"]["loss"]))

    def on_epoch_begin(self, *unused: object, **unused_too: object) -> None:
        self._is_between_epochs = False

    def on_step_begin(self, *unused: object, **unused_too: object) -> None:
        if self._needs_loss and hasattr(self._trainer, "_tr_loss"):
            self._loss_sum = self._trainer._tr_loss.clone()

    def on_step_end(self, *unused: object, **unused_too: object) -> None:
        """Makes the Trainer save for a signal or an operator, after an average if there is time."""
        control, stop_handler = self._trainer.control, self._replica.stop_handler
        has_script_handled = stop_handler.is_urgent and stop_handler.has_run_script_handler
        if has_script_handled and control.should_training_stop:
            stop_handler.plan = SavePlan()  # the script ends the training by itself
        plan = stop_handler.plan
        if plan.write == c.Write.LAST_WRITE:  # a signal or a stop ends the training
            self._activate_marker()
        if not stop_handler.is_urgent:
            control.should_save |= bool(plan.write)
            self._average_if_needed()
        # Set it again, because an average that moves the step makes the Trainer decide anew.
        control.should_save |= bool(plan.write)
        if plan.write == c.Write.LAST_WRITE:  # an evaluation may take too long, or veto the save
            control.should_evaluate = False

    def on_save(self, *unused: object, **unused_too: object) -> None:
        """After a save for a signal or a stop, ends the script or the loop."""
        # `conclude` raises if the script must exit, and returns whether the loop must end.
        if not self._is_cut_short and self._replica.stop_handler.conclude():
            self._is_cut_short = self._trainer.control.should_training_stop = True
            if self._args.save_total_limit == 1:
                # Otherwise the Trainer's final clean-up would delete the new checkpoint.
                self._state.best_model_checkpoint = None

    def on_epoch_end(self, *unused: object, **unused_too: object) -> None:
        control = self._trainer.control
        # After a jump of the step, the loader may run out in the middle of the run's epoch.
        is_end_requested = control.should_epoch_stop or control.should_training_stop
        has_data_run_out = self._progress.has_shifted_epochs and not is_end_requested
        if self._is_cut_short or has_data_run_out:
            # The run's epoch is not over, so the actions for the end of an epoch are not due.
            control.should_log = control.should_evaluate = control.should_save = False
        # A replica whose step has gone back needs more epochs than the Trainer has planned.
        if self._epochs.count_epoch() and not self._progress.has_gone_back:
            control.should_training_stop = True
        self._average_if_needed()
        self._is_between_epochs = True

    def on_prediction_step(self, *unused: object, **unused_too: object) -> None:
        if self._replica.stop_handler.is_signalled():
            self._activate_marker()
            # Raises after SIGTERM, because SIGKILL may come before the evaluation ends.
            self._replica.stop_handler.leave_evaluation()

    def on_evaluate(self, *unused: object, **unused_too: object) -> None:
        """If another callback stops the training after an evaluation, all replicas stop."""
        if self._trainer.control.should_training_stop and not self._was_ending:
            self._replica.stop_run()

    def _catch_up(self) -> None:
        """After the join: moves to the run's step, and takes part in an average that is due."""
        self._progress.set_step(self._replica.steps)
        if self._has_run_ended():
            self._trainer.control.should_training_stop = True
            self._replica.average()
        elif self.mesh.steps > 0 and self._progress.evaluates_or_saves_at(
            self.mesh.steps, with_saves=self._averages_checkpoints
        ):
            self._replica.average()
            self._progress.set_step(self._replica.steps)

    def _has_run_ended(self) -> bool:
        return bool(self.mesh.steps >= self._state.max_steps or self.mesh.should_stop)

    def _activate_marker(self) -> None:
        """The training is being interrupted, so the next `train` must resume it."""
        if self._marker is not None:
            self._marker.activate()

    def _forget_dropped_run(self) -> None:
        """Forgets the scores in a loaded checkpoint of another run, whose weights were replaced.

        They would stop this run early, or pass that run's model off as this run's best.
        """
        state = self._state
        state.best_metric = state.best_model_checkpoint = state.best_global_step = None
        state.log_history = []
        for each in self._trainer.callback_handler.callbacks:
            if isinstance(each, transformers.EarlyStoppingCallback):
                each.early_stopping_patience_counter = 0

    def _average_if_needed(self) -> None:
        """Does a global average if the Trainer is about to evaluate, save or stop."""
        control = self._trainer.control
        saves_average = control.should_save and self._averages_checkpoints
        saves_average |= self._replica.stop_handler.plan.averages
        if saves_average or control.should_evaluate or control.should_training_stop:
            self._replica.average()
            self._follow_run()
        # Other replicas have stopped early, at a step that has had its evaluation and checkpoint.
        if self._replica.stopped_at is not None:
            control.should_log = control.should_evaluate = control.should_save = False
        self._was_ending = control.should_training_stop

    def _follow_run(self) -> None:
        """Moves the Trainer to the run's step, and stops it if the run has been stopped."""
        self._progress.move_to(self._replica.steps)
        self._trainer.control.should_training_stop |= self.mesh.should_stop

    def _log_save_evaluate(self, *arguments: object, **named: object) -> None:
        """Replaces the Trainer's method, which is the last that it calls in an epoch.

        No hook follows it until the Trainer has loaded its best checkpoint and deleted the others.
        """
        self._trainers_log_save_evaluate(*arguments, **named)
        if self._is_between_epochs and self._trainer.control.should_training_stop:
            self._end_loop()

    def _end_loop(self) -> None:
        self._replica.average()  # tells the others if the epoch's evaluation has stopped the run
        if not self._is_cut_short:
            self._saver.remove_all_but_best()

    def _save_unfinished(self) -> str:
        folder = os.path.join(self._args.output_dir, _UNFINISHED)
        self._trainer.save_model(folder)
        return folder

    def _fail_at_early_end(self) -> NoReturn:
        """Only a loop that EpochLoop cannot extend ends without `should_training_stop`."""
        state, folder = self._state, self._save_unfinished()
        raise RuntimeError(
            f"this replica has stopped at step {state.global_step} of {state.max_steps}, so its "
            f"model in {folder} is not the final one. It had gone back to the others' step, and "
            f"the training loop of {type(self._trainer).__name__} cannot be extended. To finish, "
            "pass its last checkpoint as resume_from_checkpoint"
        )
