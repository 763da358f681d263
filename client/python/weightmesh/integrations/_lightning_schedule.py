"""Predicts the steps at which a Lightning Trainer validates, saves or ends an epoch.

Several Trainers train one model together, and average their weights before they validate or save. A
slow Trainer skips steps to keep up, but must not skip one of those. One that joins late must
recognize them. Lightning has no method for this, so the functions here repeat its rules.

`now` is a Position: the Trainer's step, epoch and batch counters after a step.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any
from collections.abc import Iterable

from ._framework_replica import NO_STOP, next_multiple
from ._lightning_position import Position

if TYPE_CHECKING:
    import lightning.pytorch as pl


def next_stop(trainer: Any, now: Position, save_intervals: Iterable[int]) -> int:
    """The first such step from `now` on. `save_intervals` has each `every_n_train_steps`."""
    steps = [NO_STOP - now.step]  # candidates, counted from now; this one means "never"
    if not math.isinf(trainer.num_training_batches):  # the end of the epoch
        steps.append(math.ceil((trainer.num_training_batches - now.batch) / now.accumulation))
    interval = trainer.val_check_batch
    if trainer.enable_validation and interval is not None and not math.isinf(interval):
        # The next validation. Without check_val_every_n_epoch, its interval runs across epochs.
        batch = now.total_batch if trainer.check_val_every_n_epoch is None else now.batch
        steps.append((next_multiple(max(batch, 1), interval) - batch) // now.accumulation)
    # The next saves, and the end of the training, as values of global_step.
    ends = [next_multiple(now.global_step, each) for each in save_intervals if each]
    if trainer.max_steps >= 0:
        ends.append(max(trainer.max_steps, now.global_step))
    # With several optimizers, Lightning's global_step grows faster than the run's step.
    steps += [(end - now.global_step) * now.step // max(now.global_step, 1) for end in ends]
    return now.step + min(steps)


def validates_after(trainer: pl.Trainer, now: Position) -> bool:
    """Whether a validation follows the step that has led to `now`."""
    if trainer.check_val_every_n_epoch is None:
        validates = divides(trainer.val_check_batch, now.total_batch)
    else:
        validates = divides(trainer.check_val_every_n_epoch, now.epoch + 1)
        validates &= divides(trainer.val_check_batch, now.batch)
    return validates and bool(trainer.enable_validation)


def divides(interval: float | None, count: int) -> bool:
    """Whether `count` is a multiple of `interval`. None or 0 means never."""
    return bool(interval and count % interval == 0)
