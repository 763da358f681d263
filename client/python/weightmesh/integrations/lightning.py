"""MeshCallback for PyTorch Lightning, which makes a Trainer one replica of a run.

A *run* is one model's training on several machines. Each has a copy, a *replica*, and all share the
run's step. The callback forwards Lightning's hooks to a _Training, which lasts for one `fit`, and

- syncs after each optimizer step, through _framework_replica.py;
- does a global average (a *consensus*) before Lightning validates or saves;
- moves the Trainer's counters when the run's step jumps, as after a join (_lightning_position.py);
- saves on signals and stops, and leaves a *marker* file from which the next `fit` resumes.

`_replica.stop_handler.plan` says what to save after this step. Its `write` is LAST before an exit,
and `averages` says that a global average comes first. A signal `is_urgent` if it leaves no time for
one. `mesh.should_stop` means that some replica has stopped the run early. `mesh.dropped_run` names
the run of a loaded checkpoint whose weights our run has replaced.
"""

from __future__ import annotations

import functools
import importlib.util
import os
import signal
import sys
import time
from typing import TYPE_CHECKING, Any, Mapping

import torch

from .._checkpoint.entries import Saved
from .._mesh import Mesh
from .._native.saving import WriteKind
from .._ranks.process_group import world_ranks
from . import _lightning_position as positions
from . import _time_limit
from ._averages import Average
from ._framework_replica import NO_STOP, FrameworkReplica, Record, Settings, check_options
from ._lightning_best import take_best
from ._lightning_deferred import Deferred
from ._lightning_position import Position
from ._lightning_resume import make_exit, take_sigterm, use_resume_marker
from ._lightning_savers import SharedSaver, forget_checkpoints, move_aside
from ._lightning_schedule import divides, next_stop, validates_after
from ._resume_marker import ResumeMarker, first_rates, scale_rates
from ._saving import save_with_lightning

# Lightning is installed under two names, whose classes are not interchangeable. Use the script's.
if TYPE_CHECKING:
    import lightning.pytorch as pl
elif "lightning.pytorch" not in sys.modules and (
    "pytorch_lightning" in sys.modules or importlib.util.find_spec("lightning") is None
):
    import pytorch_lightning as pl
else:
    import lightning.pytorch as pl

__all__ = ["MeshCallback"]

_SIGNAL_NAME = "last-signal.ckpt"  # saved at a signal or a stop; ckpt_path="last" finds it


class MeshCallback(pl.Callback):
    """Makes a Trainer a replica. Takes the arguments of weightmesh.Mesh.

        Trainer(callbacks=[MeshCallback(run_id="gpt-7", replicas_min=4)], ...)

    The processes of one Trainer are one replica. The Trainer's step and epoch are the run's, and
    it validates and saves the common model. With average_checkpoints=False a checkpoint between
    two validations holds the replica's own weights, and costs no traffic and no wait. Each replica
    shuffles with a seed of its own, unless own_order is False. With own_order=True it also shuffles
    a sampler that has no seed. Replicas may share a folder.

    At an operator's stop, SIGTERM or Ctrl-C the Trainer saves, and `fit` ends the script. The next
    `fit` without a ckpt_path goes on from there.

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
        self._record: Record | None = None  # the Mesh's state, from a checkpoint or the last fit
        self._training: _Training | None = None
        self._marker: ResumeMarker | None = None  # of the present call of Trainer.fit
        self._rates: list[float] = []  # the script's learning rates

    def state_dict(self) -> dict[str, Any]:
        record = self._record if self._training is None else self._training.record()
        return {"record": record} if record else {}

    def load_state_dict(self, state_dict: dict[str, Any]) -> None:
        self._record = state_dict.get("record")

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        def make(folder: str, name: str) -> ResumeMarker:
            self._marker = ResumeMarker(folder, name, pl_module, world_ranks(trainer.world_size))
            return self._marker

        if stage == "fit":
            self._marker, settings = None, self._settings
            use_resume_marker(trainer, make, settings.options["run_id"] or "", settings.start_over)

    def on_fit_start(self, trainer: Any, *unused: object) -> None:
        self._rates = first_rates(trainer.optimizers)  # before a checkpoint replaces them
        # Where Lightning sees Slurm, it saves and requeues by a handler of its own.
        cluster = trainer._accelerator_connector.cluster_environment
        if not getattr(cluster, "auto_requeue", False):
            # SIGUSR1 announces Slurm's time limit. It then makes the Trainer save and stop.
            _time_limit.watch()
        elif cluster.requeue_signal == signal.SIGUSR1:
            _time_limit.leave_to_framework()

    def on_train_start(self, trainer: pl.Trainer, *unused: object) -> None:
        # A checkpoint has been loaded by now.
        marker = self._marker
        if marker is not None:
            schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
            scale_rates(marker.rate_factors(self._rates), trainer.optimizers, schedulers)
        # Removes Lightning's SIGTERM handler, which would exit without a checkpoint.
        take_sigterm(trainer)
        self._training = _Training(trainer, self._settings, self._record, marker)
        self.mesh = self._training.mesh

    def on_train_epoch_start(self, *unused: object) -> None:
        if self._training is not None:
            self._training.give_own_data_order()

    def on_train_batch_start(self, *unused: object) -> None:
        if self._training is not None:
            self._training.follow_run(is_before_batch=True)

    def on_train_batch_end(self, trainer: Any, module: Any, outputs: Any, *unused: object) -> None:
        if self._training is not None:
            self._training.end_batch(outputs.get("loss") if isinstance(outputs, dict) else outputs)

    def on_validation_start(self, *unused: object) -> None:
        if self._training is not None:
            self._training.average()

    def on_validation_batch_end(self, *unused: object) -> None:
        if self._training is not None:
            self._training.end_validation_batch()

    def on_train_epoch_end(self, *unused: object) -> None:
        if self._training is not None:
            self._training.end_epoch()

    def on_train_end(self, *unused: object) -> None:
        if self._training is not None:
            self._training.finish()
        self._leave()

    def on_fit_end(self, *unused: object) -> None:
        marker, self._marker = self._marker, None
        if marker is not None:
            marker.finish()

    def on_exception(self, *unused: object) -> None:
        self._marker = None
        try:
            if self._training is not None:
                self._training.abort()
        finally:
            self._leave()

    def _leave(self) -> None:
        training, self._training = self._training, None
        if training is not None:
            self._record = training.record()
            training.leave()


class _Training:
    """One call of Trainer.fit.

    It is itself an object in Mesh's `state`: its state_dict is the Trainer's position, which a
    joiner needs. A *saver* is a ModelCheckpoint, and a *stopper* an EarlyStopping.
    """

    def __init__(
        self, trainer: Any, settings: Settings, record: Record | None, marker: ResumeMarker | None
    ) -> None:
        self._marker = marker
        self._trainer, self._module = trainer, trainer.lightning_module
        self._savers = self._callbacks(pl.callbacks.ModelCheckpoint)
        self._averages_checkpoints = settings.averages_checkpoints
        self._noted_save = 0  # the global_step of the savers' last reported checkpoint
        self._averaged_savers = self._savers if settings.averages_checkpoints else []
        self._stoppers = self._callbacks(pl.callbacks.EarlyStopping)
        self._deferred: list[Deferred] = []  # objects that load a peer's state late
        # `_own` is the Trainer's position. `_known` is the schedulers' position. They are equal,
        # except after state has arrived from a peer, when `_known` is that peer's position.
        self._own = self._known = positions.read_position(trainer)
        self._has_stepped = False
        self._dropped_file: os.stat_result | None = None  # another run's loaded checkpoint, to keep
        self._show_loss_at = 0  # the next step at which to report the loss
        self._loaders: Any = None  # the loaders that already have their own order
        self._ranks = world_ranks(trainer.world_size)
        # For each saver: the wrapper that lets only one replica write each file.
        self._shared = {
            id(saver): SharedSaver(saver, self._ranks, lambda: self._replica.version)
            for saver in self._savers
            if "://" not in str(saver.dirpath)
        }
        self._replica = self._enter(settings, record if self._own.step else None)
        self.mesh, self.record = self._replica.mesh, self._replica.record
        if self.mesh.dropped_run is not None:
            self._forget_dropped_run()
        for shared in self._shared.values():
            shared.begin()
        if trainer.max_epochs > 0:
            self._replica.explain_epochs(trainer.max_epochs)
        self.give_own_data_order()
        if self._is_consensus_step():  # the others may be about to save
            self._replica.average()
        if self._has_run_ended():  # this replica has joined too late to train
            target = self._target()
            positions.set_counts(trainer, target._replace(epoch=self._epochs_ended(target)))
            trainer.should_stop |= self.mesh.should_stop

    def state_dict(self) -> dict[str, Any]:
        return self._known._asdict()

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._known = Position(**state)

    def give_own_data_order(self) -> None:
        """Call it in each epoch, because Lightning may create new loaders."""
        loop = self._trainer.fit_loop
        if loop._combined_loader is not self._loaders:
            self._loaders = loop._combined_loader
            changed = [self._replica.give_own_data_order(each) for each in self._loaders.flattened]
            if any(changed):
                iter(loop._data_fetcher)  # its workers have drawn the first order already

    def _show_loss(self, loss: Any, step: int) -> None:
        """Reports the loss only as often as Lightning logs, because reading it syncs the GPU."""
        every = self._trainer.log_every_n_steps
        if every and step >= self._show_loss_at and torch.is_tensor(loss) and loss.numel() == 1:
            self._show_loss_at = step + every
            # Lightning has divided the loss by the number of batches in a step.
            self.mesh.show_loss(loss.item() * self._trainer.accumulate_grad_batches)

    def _note_saves(self) -> None:
        """Reports new checkpoints. It polls the savers, as no hook names a checkpoint's file."""
        for saver in self._savers:
            path = getattr(saver, "_last_checkpoint_saved", "")
            if path and saver._last_global_step_saved > self._noted_save:
                self._noted_save = saver._last_global_step_saved
                self.mesh.report_checkpoint(0, *Saved.at(self._noted_save, path))
                if self._marker is not None and not saver.save_weights_only:
                    self._marker.note_checkpoint(self._noted_save, path)

    def end_batch(self, loss: Any) -> None:
        """After each batch: syncs, follows the run's step, and saves or exits if that is due."""
        position = positions.read_position(self._trainer)
        if position.step != self._own.step:  # else the batch has only accumulated gradients
            self._own = self._known = position
            self._has_stepped = True
            self._show_loss(loss, position.step)
            self._note_saves()
            self._replica.step(loss, self._next_stop(position))
            if self._is_consensus_step() and not self._replica.stop_handler.is_urgent:
                self._replica.average()  # before `follow_run`, because it may change the step
            self.follow_run(is_before_batch=False)
            plan = self._replica.stop_handler.plan
            if plan.write == WriteKind.LAST:  # a signal or a stop ends the training
                self._activate_marker()
                self._save_for_resume(plan.averages)
                own_exit = functools.partial(make_exit, self._trainer)
                # `conclude` raises if the script must exit, and returns whether the loop must end.
                self._trainer.should_stop |= self._replica.stop_handler.conclude(own_exit)
            elif plan.write:  # an operator has asked for a checkpoint
                self._save_for_resume(self._averages_checkpoints)
        if any(map(self._is_time_to_save, self._averaged_savers)):
            self.average()
            self.follow_run(is_before_batch=False)

    def end_validation_batch(self) -> None:
        """Leaves a validation early if a signal has come."""
        if self._replica.stop_handler.is_signalled():
            self._activate_marker()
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
        target = self._target()
        waiting = [part for part in self._deferred if part.is_waiting]
        if waiting:
            self._load_at_known_position(waiting)
        if target != self._own:
            positions.move(self._trainer, target, is_before_batch)
        for part in waiting:  # a large part may be from a later epoch than the position
            part.load(is_last_try=True)
        skipped = range(self._epochs_ended(self._known), self._epochs_ended(target))
        positions.step_epoch_schedulers(self._trainer, skipped)
        self._own = self._known = target
        self._trainer.should_stop |= self.mesh.should_stop

    def finish(self) -> None:
        """Ends the training with a global average, and with the best checkpoint of all replicas."""
        # A Timer also sets should_stop, but only for this replica.
        has_triggered = self._trainer.should_stop and any(map(_has_triggered, self._stoppers))
        if has_triggered and not self._has_run_ended():
            self._replica.stop_run()
        self._replica.average()
        unsharded = pl.strategies.SingleDeviceStrategy, pl.strategies.DDPStrategy
        is_unsharded = isinstance(self._trainer.strategy, unsharded)
        if is_unsharded and self._has_run_ended() and self._replica.has_averaged:
            for saver in self._savers:
                if saver.monitor is not None and saver.save_top_k != 0:
                    take_best(self._trainer, saver, self._replica)
        if self._replica.stop_handler.is_signalled():
            # The signal will end the script before its last lines have run.
            self._activate_marker()
        elif self._marker is not None and self._has_run_ended():
            self._marker.is_active = False  # it has finished, so the next `fit` starts anew

    def abort(self) -> None:
        """An exception ends the training. Saves first if a signal has caused it."""
        if self._replica.stop_handler.is_signalled():
            self._activate_marker()
            if self._replica.stop_handler.may_save_at_error() and self._has_stepped:
                self._save_for_resume(averages=False)

    def _activate_marker(self) -> None:
        """The training is being interrupted, so the next `fit` must resume it."""
        self._note_saves()
        if self._marker is not None:
            self._marker.activate()

    def leave(self) -> None:
        for shared in self._shared.values():
            shared.release()
        self._replica.leave()

    def _forget_dropped_run(self) -> None:
        """Forgets the scores in a loaded checkpoint of another run, whose weights were replaced.

        They would stop this run early, or pass that run's model off as this run's best.
        """
        for saver in self._savers:
            forget_checkpoints(saver)
        for stopper in self._stoppers:
            new = pl.callbacks.EarlyStopping(stopper.monitor, mode=stopper.mode).state_dict()
            stopper.load_state_dict({**stopper.state_dict(), **new, "patience": stopper.patience})
        # Lightning gives a new file another name if its own is taken. The signal's name is fixed.
        path = str(self._trainer.ckpt_path)
        if os.path.basename(path) == _SIGNAL_NAME and os.path.isfile(path):
            self._dropped_file = os.stat(path)

    def _save_for_resume(self, averages: bool) -> None:
        """Saves for a signal or an operator, after a global average if `averages`."""
        if averages:
            self.average()
            self.follow_run(is_before_batch=False)
        trainer, saver = self._trainer, next(iter(self._savers), None)
        usual = str(saver.dirpath if saver else trainer.default_root_dir)

        def save(folder: str) -> Saved:
            path = os.path.join(folder, _SIGNAL_NAME)
            if self._dropped_file and self._ranks.rank == 0:
                move_aside(path, self._dropped_file, self._replica.dropped_folder)
            write = functools.partial(save_with_lightning, trainer, self._ranks, path)
            shared = self._shared.get(id(saver)) if folder == usual else None
            if shared:
                shared.save_as(path, write)
            else:
                write()
            if self._marker is not None:
                self._marker.note_checkpoint(trainer.global_step, path)
            return Saved.at(self._replica.steps, path)

        self._replica.stop_handler.save(usual, save)

    def _enter(self, settings: Settings, record: Record | None) -> FrameworkReplica:
        """Joins the run. Averaging callbacks are added to the model, so that they are synced."""
        trainer, model = self._trainer, self._module
        local = settings.options.get("local", ())
        local = [local] if isinstance(local, str) else local
        # An Average presents a callback's averaged model, such as an EMA, as a module.
        averages = [Average(each, local) for each in trainer.callbacks if Average.fits(each)]
        if averages:
            model = torch.nn.ModuleDict({"model": model, "averages": torch.nn.ModuleList(averages)})
            local = [f"model.{pattern}" for pattern in local]
            settings = settings._replace(options={**settings.options, "local": local})
        others = [each for each in trainer.callbacks if not Average.fits(each)]
        start = self._own.step, record
        return FrameworkReplica(
            model, settings, self._state(), start, self._ranks, others, self._run_steps
        )

    def _callbacks(self, kind: type) -> list[Any]:
        return [each for each in self._trainer.callbacks if isinstance(each, kind)]

    def _state(self) -> dict[str, Any]:
        """Mesh's `state`. Optimizers load late if epoch hooks may change their groups."""
        trainer, tuners = self._trainer, self._callbacks(pl.callbacks.BaseFinetuning)
        state = {f"optimizer {k}": each for k, each in enumerate(trainer.optimizers)}
        hook = type(self._module).on_train_epoch_start
        if tuners or hook is not pl.LightningModule.on_train_epoch_start:
            state.update({f"fine-tuning {k}": each for k, each in enumerate(tuners)})
            state = {
                name: Deferred(name, part, is_tuner=part in tuners) for name, part in state.items()
            }
            self._deferred = list(state.values())
        for k, config in enumerate(trainer.lr_scheduler_configs):
            state[f"scheduler {k}"] = config.scheduler
        return {**state, "position": self}

    def _load_at_known_position(self, parts: list[Deferred]) -> None:
        """Runs the epoch hooks up to the peer's position, and then loads the deferred state.

        The present learning rates are kept, because Mesh has already advanced the schedulers.
        """
        optimizers = [config.scheduler.optimizer for config in self._trainer.lr_scheduler_configs]
        rates = [[group["lr"] for group in each.param_groups] for each in optimizers]
        last_begun = self._known.epoch - 1 if self._known.batch == 0 else self._known.epoch
        positions.begin_epochs(self._trainer, last=last_begun)
        for part in parts:
            part.load(is_last_try=False)
        for optimizer, own_rates in zip(optimizers, rates):
            for group, rate in zip(optimizer.param_groups, own_rates):
                group["lr"] = rate

    def _target(self) -> Position:
        """The position that corresponds to the run's step."""
        batches = self._trainer.num_training_batches
        return positions.position_at(self._replica.steps, self._known, batches)

    def _epochs_ended(self, position: Position) -> int:
        return positions.epochs_ended(position, self._trainer.num_training_batches)

    def _has_run_ended(self) -> bool:
        trainer, target = self._trainer, self._target()
        epochs = max(self._epochs_ended(target), trainer.current_epoch)
        has_all_steps = 0 <= trainer.max_steps <= target.global_step  # -1 means no limit
        has_all_epochs = 0 <= trainer.max_epochs <= epochs
        return has_all_steps or has_all_epochs or self.mesh.should_stop

    def _run_steps(self) -> int:
        """The length of the whole run, or NO_STOP if it has no end."""
        return int(min(positions.last_step(self._trainer, self._known), NO_STOP))

    def _next_stop(self, now: Position) -> int:
        """The next step at which Lightning validates, saves or ends an epoch. It is not skipped."""
        return next_stop(self._trainer, now, [each._every_n_train_steps for each in self._savers])

    def _is_consensus_step(self) -> bool:
        """Whether Lightning validates or saves right after this step, and so needs an average."""
        trainer, now = self._trainer, self._target()
        if now.batch == 0:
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

    def _is_time_to_save(self, saver: Any) -> bool:
        """Whether this saver's `train_time_interval` is over, by the clock of rank 0."""
        if saver._train_time_interval is None or saver._last_time_checked is None:
            return False
        seconds = time.monotonic() - saver._last_time_checked
        is_due = seconds >= saver._train_time_interval.total_seconds()
        return self._ranks.holds_on_any(is_due and self._ranks.rank == 0)


def _has_triggered(stopper: Any) -> bool:
    """Whether this EarlyStopping has asked the Trainer to stop."""
    reason = getattr(stopper, "stopping_reason", None)  # from Lightning 2.6 on
    return bool(stopper.stopped_epoch if reason is None else reason.value)
