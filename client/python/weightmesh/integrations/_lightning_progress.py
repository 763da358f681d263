"""Progress: keeps a Lightning Trainer, with its optimizers and schedulers, at the step of its run.

Several Trainers train one model in a *run*, whose step they share. That step can jump, as when a
Trainer joins late and gets the optimizer state of a *peer*. The Trainer must then catch up with the
hooks and schedulers of the skipped epochs. A Position has its step, epoch and batch counters.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Mapping

from . import _lightning_position as positions
from ._framework_replica import NO_STOP
from ._lightning_deferred import Deferred
from ._lightning_package import callbacks_of, pl
from ._lightning_position import Position


class Progress:
    """It is itself an object in Mesh's `state`, so that a joiner learns its peer's position."""

    def __init__(self, trainer: pl.Trainer) -> None:
        self._trainer = trainer
        self._deferred: list[Deferred] = []  # objects that load a peer's state late
        self.position = positions.read_position(trainer)  # the Trainer's
        # The schedulers' position. It differs only after state has arrived from a peer.
        self._state_position = self.position

    def state_dict(self) -> dict[str, int]:
        return self._state_position._asdict()

    def load_state_dict(self, state: Mapping[str, int]) -> None:
        self._state_position = Position(**state)

    def make_mesh_state(self) -> dict[str, object]:
        """Mesh's `state`. Optimizers load late if epoch hooks may change their groups."""
        trainer, tuners = self._trainer, callbacks_of(self._trainer, pl.callbacks.BaseFinetuning)
        state: dict[str, Any] = {
            f"optimizer {k}": each for k, each in enumerate(trainer.optimizers)
        }
        hook = type(trainer.lightning_module).on_train_epoch_start
        if tuners or hook is not pl.LightningModule.on_train_epoch_start:
            state.update({f"fine-tuning {k}": each for k, each in enumerate(tuners)})
            state = {
                name: Deferred(name, part, is_tuner=part in tuners) for name, part in state.items()
            }
            self._deferred = list(state.values())
        for k, config in enumerate(trainer.lr_scheduler_configs):
            state[f"scheduler {k}"] = config.scheduler
        return {**state, "position": self}

    def count_step(self) -> bool:
        """Call it after each batch. Returns False if the batch has only accumulated gradients."""
        position = positions.read_position(self._trainer)
        if position.step == self.position.step:
            return False
        self.position = self._state_position = position
        return True

    def move_to(self, step: int, is_before_batch: bool) -> None:
        """Moves the Trainer and its per-epoch schedulers to `step`, if they are elsewhere."""
        target = self.position_at(step)
        waiting = [part for part in self._deferred if part.is_waiting]
        if waiting:
            self._load_deferred(waiting)
        if target != self.position:
            positions.move(self._trainer, target, is_before_batch)
        for part in waiting:  # a large part may be from a later epoch than the position
            part.load(is_last_try=True)
        skipped = range(self._epochs_ended(self._state_position), self._epochs_ended(target))
        positions.step_epoch_schedulers(self._trainer, skipped)
        self.position = self._state_position = target

    def end_at(self, step: int) -> None:
        """Sets the Trainer's step and epoch as if it had trained up to `step` and ended there."""
        trainer, target = self._trainer, self.position_at(step)
        positions.set_counts(trainer, target._replace(epoch=self._epochs_ended(target)))

    def position_at(self, step: int) -> Position:
        return positions.position_at(step, self._state_position, self._trainer.num_training_batches)

    def is_complete_at(self, step: int) -> bool:
        """Whether `step` reaches the Trainer's max_steps or max_epochs."""
        trainer, target = self._trainer, self.position_at(step)
        epochs = max(self._epochs_ended(target), trainer.current_epoch)
        has_all_steps = 0 <= trainer.max_steps <= target.global_step  # -1 means no limit
        has_all_epochs = 0 <= positions.max_epochs(trainer) <= epochs
        return has_all_steps or has_all_epochs

    def last_step(self) -> int:
        """The length of the whole run, or NO_STOP if it has no end."""
        return int(min(positions.last_step(self._trainer, self._state_position), NO_STOP))

    def _load_deferred(self, parts: list[Deferred]) -> None:
        """Runs the epoch hooks up to the peer's position, and then loads the deferred state.

        The present learning rates are kept, because Mesh has already advanced the schedulers.
        """
        optimizers = [config.scheduler.optimizer for config in self._trainer.lr_scheduler_configs]
        rates = [[group["lr"] for group in each.param_groups] for each in optimizers]
        last_begun = (
            self._state_position.epoch - 1
            if self._state_position.batch == 0
            else self._state_position.epoch
        )
        positions.begin_epochs(self._trainer, last=last_begun)
        for part in parts:
            part.load(is_last_try=False)
        for optimizer, own_rates in zip(optimizers, rates):
            for group, rate in zip(optimizer.param_groups, own_rates):
                group["lr"] = rate

    def _epochs_ended(self, position: Position) -> int:
        return positions.epochs_ended(position, self._trainer.num_training_batches)
