"""Reads and sets the position of a Lightning Trainer: its step, epoch and batch counters.

Several Trainers train one model in a *run*, whose step they share. So a Trainer's step can jump:
forwards when it joins late or skips steps to keep up, and backwards when it rejoins a run that is
behind it. Lightning has no public way to follow that, so this module writes the private counters of
its loops. No other module does. Where Lightning's own annotations do not describe those, `trainer`
is typed as Any.

Lightning counts each epoch and each batch in four stages: ready, started, processed and completed.
A tracker named `total` covers the whole training, and one named `current` the present epoch or fit.
"""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, Any, NamedTuple

if TYPE_CHECKING:
    import lightning.pytorch as pl


class Position(NamedTuple):
    """The counts after a step. The last step of an epoch still belongs to that epoch."""

    step: int  # the run's step: an optimizer step, or a batch under manual optimization
    global_step: int  # Lightning's, which counts the steps of all optimizers
    epoch: int
    batch: int  # batches done in this epoch
    total_batch: int  # batches done in all epochs
    accumulation: int  # batches per optimizer step


def read_position(trainer: Any) -> Position:
    loop = trainer.fit_loop.epoch_loop
    epochs, batches = trainer.fit_loop.epoch_progress.current, loop.batch_progress
    # Between two epochs, as in most checkpoints, the count of batches is still the last epoch's.
    is_inside_epoch = epochs.started > epochs.processed or (
        loop.restarting and not batches.is_last_batch
    )
    is_automatic = trainer.lightning_module.automatic_optimization
    return Position(
        step=trainer.global_step if is_automatic else batches.total.processed,
        global_step=trainer.global_step,
        epoch=trainer.current_epoch,
        batch=batches.current.processed if is_inside_epoch else 0,
        total_batch=batches.total.processed,
        accumulation=trainer.accumulate_grad_batches,
    )


def position_at(step: int, known: Position, epoch_batches: float) -> Position:
    """The position at `step`, extrapolated forwards or backwards from a `known` one.

    `epoch_batches` is the number of batches in an epoch, which is infinite for a stream.
    """
    steps, accumulation = step - known.step, known.accumulation
    if steps == 0:
        return known
    if step == 0:
        return known._replace(step=0, global_step=0, epoch=0, batch=0, total_batch=0)
    # With several optimizers, global_step grows faster than the step. Keep their ratio.
    global_step = round(known.global_step * step / known.step) if known.step else step
    if math.isinf(epoch_batches):
        epochs, batches = 0, steps * accumulation
        batch = max(known.batch + batches, 0)
    else:
        # Count the target's step from 0 at the start of the known epoch, then split off epochs.
        step_index = math.ceil(known.batch / accumulation) + steps - 1
        epochs, step_in_epoch = divmod(step_index, math.ceil(epoch_batches / accumulation))
        batch = min((step_in_epoch + 1) * accumulation, int(epoch_batches))
        batches = epochs * int(epoch_batches) + batch - known.batch
    epoch, total_batch = known.epoch + epochs, known.total_batch + batches
    return Position(step, global_step, epoch, batch, total_batch, accumulation)


def epochs_ended(position: Position, epoch_batches: float) -> int:
    """How many epochs are complete at this position."""
    return position.epoch + 1 if position.batch >= epoch_batches else position.epoch


def max_epochs(trainer: pl.Trainer) -> int:
    """-1 means no limit. Lightning replaces a None before the training starts."""
    return -1 if trainer.max_epochs is None else trainer.max_epochs


def last_step(trainer: pl.Trainer, now: Position) -> float:
    """The step at which max_steps or max_epochs ends the training. Infinite if neither does."""
    ends = [math.inf]
    batches = trainer.num_training_batches
    if trainer.max_steps >= 0:  # it counts in units of global_step
        ends.append(math.ceil(trainer.max_steps * max(now.step, 1) / max(now.global_step, 1)))
    if max_epochs(trainer) >= 0 and not math.isinf(batches):
        epoch_start = now.step - math.ceil(now.batch / now.accumulation)
        steps_left = (max_epochs(trainer) - now.epoch) * math.ceil(batches / now.accumulation)
        ends.append(epoch_start + steps_left)
    return min(ends)


def move(trainer: Any, target: Position, is_before_batch: bool) -> None:
    """Moves the Trainer to `target`, including its data fetcher.

    Call it from on_train_batch_start with `is_before_batch=True`, or else from on_train_batch_end.
    """
    loop, batches = trainer.fit_loop.epoch_loop, trainer.num_training_batches
    # The target is the end of an epoch, so the coming batch is the first of the next one.
    if is_before_batch and target.batch >= batches:
        target = target._replace(epoch=target.epoch + 1, batch=0)
    begin_epochs(trainer, last=target.epoch)
    set_counts(trainer, target)
    # The loggers' step. After a batch, Lightning has yet to count that batch.
    loop._batches_that_stepped = target.step if is_before_batch else target.step - 1
    _set_tracker(loop.batch_progress.total, target.total_batch, is_before_batch)
    if math.isinf(batches):  # a stream just continues from where it is
        return
    fetcher = trainer.fit_loop._data_fetcher
    fetched = target.batch + 1 if is_before_batch else target.batch  # the coming batch is fetched
    if fetched < fetcher.fetched:
        iter(fetcher)  # restart it, because the present pass over the data could end too early
    _set_tracker(loop.batch_progress.current, target.batch, is_before_batch)
    fetcher.fetched = fetched
    fetcher.done = loop.batch_progress.is_last_batch = fetcher.fetched >= batches


def set_counts(trainer: pl.Trainer, target: Position) -> None:
    """Sets trainer.global_step and trainer.current_epoch."""
    loop = trainer.fit_loop.epoch_loop
    if trainer.lightning_module.automatic_optimization:
        steps = loop.automatic_optimization.optim_progress.optimizer.step.total
    else:
        steps = loop.manual_optimization.optim_step_progress.total
    steps.ready = steps.completed = target.global_step
    _set_epoch(trainer, target.epoch)


def step_epoch_schedulers(trainer: pl.Trainer, epochs: range) -> None:
    """Steps the per-epoch schedulers for these epochs, whose last batch this replica skipped."""
    present = trainer.current_epoch
    for epoch in epochs:
        _set_epoch(trainer, epoch)
        trainer.fit_loop.epoch_loop.update_lr_schedulers("epoch", update_plateau_schedulers=False)
    _set_epoch(trainer, present)


def begin_epochs(trainer: Any, last: int) -> None:
    """Advances to epoch `last`, and runs each epoch's start hooks, which may unfreeze layers."""
    module = trainer.lightning_module
    present_hook = module._current_fx_name
    module._current_fx_name = "on_train_epoch_start"  # self.log checks in which hook it is called
    for epoch in range(trainer.current_epoch + 1, last + 1):
        _set_epoch(trainer, epoch)
        for callback in trainer.callbacks:
            callback.on_train_epoch_start(trainer, module)
        module.on_train_epoch_start()
    module._current_fx_name = present_hook


def _set_epoch(trainer: pl.Trainer, epoch: int) -> None:
    """Shifts all of Lightning's epoch counters, so that trainer.current_epoch is `epoch`."""
    progress, jump = trainer.fit_loop.epoch_progress, epoch - trainer.current_epoch
    for tracker in progress.total, progress.current:
        for stage in "ready", "started", "processed", "completed":
            setattr(tracker, stage, getattr(tracker, stage) + jump)


def _set_tracker(tracker: Any, batches: int, is_before_batch: bool) -> None:
    """Sets one of Lightning's batch counters as it would be within the calling hook."""
    tracker.ready = batches + 1 if is_before_batch else batches
    tracker.started = tracker.processed = batches
    tracker.completed = batches if is_before_batch else batches - 1
