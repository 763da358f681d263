"""MeshCallback for Hugging Face transformers, which makes a Trainer one replica of a run.

A *run* is one model's training on several machines. Each has a copy, a *replica*, and all share the
run's step. Importing this module wraps Trainer.train, so that a stopped training can resume by
itself. During each `train` call a _Training

- syncs after each optimizer step, through _framework_replica.py;
- does a global average (a *consensus*) before the Trainer evaluates or saves;
- moves the Trainer's step and epoch when the run's step jumps, as after a join;
- saves on signals and stops, and leaves a *marker* file from which the next `train` resumes.

In each step MeshCallback.on_step_end syncs first. Then come the hooks of _Training: `on_step_end`,
`on_evaluate`, and after a save `on_save`. `finish` or `abort` ends the training.

`_replica.stop_handler.plan` says what to save after this step. Its `write` is LAST before an exit,
and `averages` says that a global average comes first. A signal `is_urgent` if it leaves no time for
one. `mesh.should_stop` means that some replica has stopped the run early. `mesh.dropped_run` names
the run of a loaded checkpoint whose weights our run has replaced.
"""

from __future__ import annotations

import functools
import inspect
import logging
import math
import os
from typing import Any, Callable

import transformers
from transformers import TrainerControl, TrainerState, TrainingArguments

from .._checkpoint.entries import Saved
from .._mesh import Mesh
from .._native.saving import SavePlan, WriteKind
from .._ranks.process_group import world_ranks
from . import _time_limit
from ._framework_replica import FrameworkReplica, Settings, check_options, next_multiple
from ._resume_marker import ResumeMarker, first_rates, scale_rates
from ._saving import replaced
from ._shared_folder import SharedFolder
from ._transformers_saver import RECORD, Saver

__all__ = ["MeshCallback"]

_log = logging.getLogger("weightmesh")

_HOOKS_SINCE = "5.3"  # an older Trainer lacks the hooks that let replicas end together


class MeshCallback(transformers.TrainerCallback):
    """Makes a Trainer a replica. Takes the arguments of weightmesh.Mesh.

        Trainer(model, args, callbacks=[MeshCallback(run_id="gpt-7", replicas_min=4)], ...)

    The processes of one Trainer are one replica. The Trainer's step and epoch are the run's, and
    it evaluates and saves the common model. With average_checkpoints=False a checkpoint between
    two evaluations holds the replica's own weights, and costs no traffic and no wait. Each replica
    shuffles with a seed of its own, unless own_order is False. With own_order=True it also shuffles
    a sampler that has no seed. Replicas may share a folder.

    At an operator's stop, SIGTERM or Ctrl-C the Trainer saves, and `train` raises SystemExit or
    KeyboardInterrupt. The next `train()` goes on from there, unless it is given another start.

    Attributes:
      mesh: the Mesh, from the beginning of the training on.
    """

    mesh: Mesh

    def __init__(
        self,
        run_id: str | None = None,
        *,
        average_checkpoints: bool = True,
        own_order: bool | None = None,
        **options: Any,
    ) -> None:
        check_options(options)
        self._settings = Settings({"run_id": run_id, **options}, average_checkpoints, own_order)
        if not hasattr(transformers.Trainer, "_run_epoch"):
            _log.warning(
                "transformers %s lacks hooks that MeshCallback uses. Give each replica its own "
                "output_dir. One that goes back to an earlier step may end before the others, and "
                "one that joins at the end takes a step too many. To avoid this, "
                "install %s or newer",
                transformers.__version__,
                _HOOKS_SINCE,
            )
        self._training: _Training | None = None
        self._marker: ResumeMarker | None = None  # of the present call of Trainer.train
        self._rate_factors: list[float] = []  # by which the user has edited the learning rates

    def _train(self, trainer: Any, train: Callable[..., Any], given: dict[str, Any]) -> Any:
        """Wraps Trainer.train to choose its checkpoint, because no hook runs early enough."""
        args, name = trainer.args, self._settings.options["run_id"] or ""
        marker = ResumeMarker(
            str(args.output_dir), name, trainer.model, world_ranks(args.world_size)
        )
        start = given.get("resume_from_checkpoint")
        if request := self._settings.start_over:
            start = marker.start_over(request, ["checkpoint-[0-9]*"], start)
            if start is True:  # the Trainer would refuse a folder without checkpoints
                start = transformers.trainer_utils.get_last_checkpoint(args.output_dir)
        given["resume_from_checkpoint"] = marker.find() if start is None else start
        # Remember the first rates, because the Trainer reuses its optimizer in the next call.
        rates = first_rates(filter(None, [trainer.optimizer]))
        rates = vars(trainer).setdefault("_weightmesh_rates", rates) or [args.learning_rate]
        self._marker, self._rate_factors = marker, marker.rate_factors(rates)
        try:
            return train(**given)
        except BaseException:
            if self._training is not None:
                self._training.abort()
            raise
        finally:
            self._marker, self._rate_factors = None, []

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        if self._training is not None:  # the last training has ended with an error
            self._training.leave()
        # From now on SIGUSR1, with which Slurm announces its time limit, makes the Trainer save.
        _time_limit.watch()
        variables, loader = _trainers_variables(), parts["train_dataloader"]
        trainer = variables["self"]
        scale_rates(self._rate_factors, [trainer.optimizer], [trainer.lr_scheduler])
        self._training = _Training(variables, self._settings, loader, self._marker)
        self.mesh = self._training.mesh

    def on_step_end(self, *unused: object, **unused_too: object) -> None:
        if self._training is not None:
            self._training.step()

    def on_train_end(self, *unused: object, **unused_too: object) -> None:
        training, self._training = self._training, None
        if training is not None:
            training.finish()


class _Training(transformers.TrainerCallback):
    """One call of Trainer.train.

    It adds itself as the last callback, so that its hooks see what all other callbacks have
    decided. `variables` are the local variables of the Trainer's loop over the epochs.
    """

    def __init__(
        self,
        variables: dict[str, Any],
        settings: Settings,
        loader: Any,
        marker: ResumeMarker | None,
    ) -> None:
        self._trainer = trainer = variables["self"]
        self._marker = marker
        self._is_cut_short = False  # by SIGUSR1, or by a stop after which `train` returns
        self._saved_step = trainer.state.global_step
        self._averages_checkpoints = settings.averages_checkpoints
        self._args, self._state = trainer.args, trainer.state
        self._batches = _length(loader)  # of an epoch; 0: unknown
        self._epoch_steps = math.ceil(self._batches / self._args.gradient_accumulation_steps)
        # The sync schedule of local steps uses the loss of each step.
        self._needs_loss = settings.options.get("local_steps") is not None
        self._loss_sum: Any = None  # the Trainer's sum of losses before the step
        self._has_jumped = False  # the run's step has differed from the Trainer's own count
        self._has_gone_back = False  # it has even been lower
        self._was_ending = False  # the Trainer was about to stop before the present evaluation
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
        self._saver = Saver(trainer, folder, self._replica)
        self._trainers_epoch: Any = getattr(trainer, "_run_epoch", None)  # None in old releases
        if self._trainers_epoch is not None:
            trainer._run_epoch = self._run_epoch
        trainer._save_checkpoint = self._save_checkpoint
        callbacks.append(self)
        self._set_step()
        if self.mesh.steps >= self._state.max_steps or self.mesh.should_stop:
            trainer.control.should_training_stop = True
            self._replica.average()
        elif self.mesh.steps > 0 and self._is_consensus_step():  # the others may be about to save
            self._replica.average()
            self._set_step()
        # After a final checkpoint the Trainer runs no epoch, although the run may be behind it.
        has_no_epoch = variables.get("epochs_trained", -1) >= self._state.num_train_epochs
        if has_no_epoch and self._has_gone_back and self._trainers_epoch is not None:
            trainer._finalize_training = functools.partial(self._train_and_finalize, variables)

    def step(self) -> None:
        """Syncs after an optimizer step, and moves the Trainer to the run's step."""
        loss = None if self._loss_sum is None else self._trainer._tr_loss - self._loss_sum
        self._replica.step(loss, self._next_stop())
        self._follow_run()

    def finish(self) -> None:
        """Ends a training that has returned, with the best model of all replicas if wanted."""
        try:
            has_run_ended = self.mesh.steps >= self._state.max_steps or self.mesh.should_stop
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
                is_unsaved = self._saved_step != self._state.global_step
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
            del self._trainer._save_checkpoint
            if self._trainers_epoch is not None:
                del self._trainer._run_epoch
                vars(self._trainer).pop("_finalize_training", None)
            self._replica.leave()

    def on_log(self, *unused: object, **parts: Any) -> None:
        if "loss" in parts["logs"]:
            self.mesh.show_loss(float(parts["logs"]["loss"]))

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
        if plan.write == WriteKind.LAST:  # a signal or a stop ends the training
            self._activate_marker()
        if not stop_handler.is_urgent:
            control.should_save |= bool(plan.write)
            self._average_if_needed()
        # Set it again, because an average that moves the step makes the Trainer decide anew.
        control.should_save |= bool(plan.write)
        if plan.write == WriteKind.LAST:  # an evaluation may take too long, and may veto the save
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
        is_wanted = control.should_epoch_stop or control.should_training_stop
        has_run_out = self._has_jumped and self._epoch_steps and not is_wanted
        if self._is_cut_short or has_run_out:
            # This replica's time or data has run out in the middle of the run's epoch.
            control.should_log = control.should_evaluate = control.should_save = False
        self._average_if_needed()

    def on_prediction_step(self, *unused: object, **unused_too: object) -> None:
        if self._replica.stop_handler.is_signalled():
            self._activate_marker()
            # Raises after SIGTERM, because SIGKILL may come before the evaluation ends.
            self._replica.stop_handler.leave_evaluation()

    def on_evaluate(self, *unused: object, **unused_too: object) -> None:
        """If another callback stops the training after an evaluation, all replicas stop."""
        if self._trainer.control.should_training_stop and not self._was_ending:
            self._replica.stop_run()

    def _save_checkpoint(self, *arguments: Any, **named: Any) -> None:
        """Replaces the Trainer's method, to share the folder and to record each checkpoint."""
        stop_handler, usual = self._replica.stop_handler, str(self._args.output_dir)

        def save(folder: str) -> Saved:
            # Only the newer Trainer lets replicas share a folder. A fallback folder is ours alone.
            if folder == usual and self._trainers_epoch is not None:
                self._saver.save_checkpoint(*arguments, **named)
            else:
                with replaced(self._args, output_dir=folder):
                    self._saver.save_unshared(*arguments, **named)
            self._saved_step = self._state.global_step
            path = os.path.join(folder, f"checkpoint-{self._saved_step}")
            if not os.path.isdir(path) and os.path.isdir(folder):  # another replica's is better
                path = transformers.trainer_utils.get_last_checkpoint(folder) or path
            if self._marker is not None:
                self._marker.note_checkpoint(self._saved_step, path)
            return Saved.at(self._saved_step, path)

        # The handler adds a fallback to the local disk, and answers the operator's request.
        if stop_handler.plan.write or stop_handler.is_signalled():
            stop_handler.save(usual, save)
        else:
            self.mesh.report_checkpoint(0, *save(usual))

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

    def _intervals(self, with_saves: bool) -> list[int]:
        """The periods, in steps, of the Trainer's evaluations and, if asked, of its checkpoints."""
        args, state = self._args, self._state
        save_strategy = args.save_strategy if with_saves else "no"
        intervals = [
            self._epoch_steps if "epoch" in (save_strategy, args.eval_strategy) else 0,
            state.save_steps if save_strategy == "steps" else 0,
            state.eval_steps if args.eval_strategy == "steps" else 0,
        ]
        return [int(each) for each in intervals if each]

    def _is_consensus_step(self) -> bool:
        """Whether the Trainer evaluates or saves at the run's step, and so needs an average."""
        intervals = self._intervals(with_saves=self._averages_checkpoints)
        return any(self.mesh.steps % each == 0 for each in intervals)

    def _next_stop(self) -> int:
        """The next step that must not be skipped: an evaluation, a save or an epoch's end."""
        intervals = [self._epoch_steps, *self._intervals(with_saves=True)]
        stops = [next_multiple(self._state.global_step, each) for each in intervals if each]
        return int(min([self._state.max_steps, *stops]))

    def _follow_run(self) -> None:
        """Moves the Trainer to the run's step, and redoes its log, evaluate and save decisions."""
        args, state, control = self._args, self._state, self._trainer.control
        counted, steps = state.global_step, self._replica.steps
        if counted != steps:
            flow = transformers.DefaultFlowCallback()
            outdated = flow.on_step_end(args, state, TrainerControl())  # what the old step caused
            for flag in "should_evaluate", "should_save", "should_training_stop":
                if getattr(outdated, flag):
                    setattr(control, flag, False)
            self._set_step()
            flow.on_step_end(args, state, control)
            if args.logging_strategy == "steps":
                # Log now if the jump has passed a step at which the Trainer would have logged.
                control.should_log |= next_multiple(counted, state.logging_steps) <= steps
        if self._has_jumped and self._epoch_steps:
            self._set_epoch()
            control.should_epoch_stop |= state.global_step % self._epoch_steps == 0
        control.should_training_stop |= self.mesh.should_stop

    def _set_step(self) -> None:
        """Sets the Trainer's step and epoch to the run's."""
        jump = self._replica.steps - self._state.global_step
        if jump == 0:
            return
        self._state.global_step += jump
        self._has_jumped = True
        self._has_gone_back |= jump < 0
        self._set_epoch()
        # The Trainer divides its summed loss by the steps since these two, so they must jump along.
        for name in "_globalstep_last_logged", "_initial_global_step":
            if hasattr(self._trainer, name):
                setattr(self._trainer, name, getattr(self._trainer, name) + jump)

    def _set_epoch(self) -> None:
        if self._epoch_steps:
            epochs, steps = divmod(self._state.global_step, self._epoch_steps)
            batches = steps * self._args.gradient_accumulation_steps
            self._state.epoch = epochs + batches / self._batches

    def _run_epoch(self, *, epoch: int, **arguments: Any) -> None:
        """Replaces the Trainer's method, because that fixes its number of epochs at the start.

        A replica needs more epochs if its step has gone back, and none if the run has ended.
        """
        trainer = self._trainer
        try:
            while not trainer.control.should_training_stop:
                self._trainers_epoch(epoch=epoch, **arguments)
                epoch += 1
                if epoch < self._state.num_train_epochs or not self._has_gone_back:
                    break
                if not trainer.control.should_training_stop:
                    handler = trainer.callback_handler
                    handler.on_epoch_begin(self._args, self._state, trainer.control)
            if trainer.control.should_training_stop:  # perhaps by the evaluation after the epoch
                self._replica.average()
                if not self._is_cut_short:
                    self._saver.remove_all_but_best()
        except BaseException:
            self.abort()
            raise

    def _train_and_finalize(self, variables: dict[str, Any], *arguments: Any, **named: Any) -> Any:
        """Trains before the Trainer finalizes, if its checkpoint is final but the run is behind."""
        trainer = self._trainer
        del trainer._finalize_training
        names = inspect.signature(vars(transformers.Trainer)["_run_epoch"]).parameters
        given = {name: variables[name] for name in names if name not in ("self", "epoch")}
        trainer.callback_handler.on_epoch_begin(self._args, self._state, trainer.control)
        self._run_epoch(epoch=given["epochs_trained"], **given)
        return trainer._finalize_training(*arguments, **named)


def _wrap_train() -> None:
    """Patches Trainer.train for the whole process. A Trainer without a MeshCallback is unaffected.

    The class must be patched, because a callback can be added at any time and is not notified.
    """
    train = transformers.Trainer.train

    @functools.wraps(train)
    def wrapper(trainer: Any, *arguments: Any, **named: Any) -> Any:
        own = [
            each for each in trainer.callback_handler.callbacks if isinstance(each, MeshCallback)
        ]
        names = list(inspect.signature(train).parameters)[1:]  # without `self`
        given = dict(zip(names, arguments), **named)
        if not own or given.get("trial") is not None:  # a trial is part of a hyperparameter search
            return train(trainer, *arguments, **named)
        return own[0]._train(trainer, functools.partial(train, trainer), given)

    transformers.Trainer.train = wrapper  # type: ignore[method-assign,assignment,unused-ignore]


def _trainers_variables() -> dict[str, Any]:
    """The local variables of the calling Trainer method. A callback is not given its Trainer."""
    frame = inspect.currentframe()
    while frame is not None:
        if isinstance(frame.f_locals.get("self"), transformers.Trainer):
            return dict(frame.f_locals)
        frame = frame.f_back
    raise RuntimeError("MeshCallback works only in a transformers.Trainer, or a subclass of it")


def _length(loader: Any) -> int:
    try:
        return len(loader)
    except TypeError:  # a stream
        return 0


_wrap_train()
