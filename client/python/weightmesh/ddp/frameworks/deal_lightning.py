"""Deals the work of Lightning's Trainer under `weightmesh run --ddp`.

dealing.py explains the terms. Lightning counts its batches itself, so each of them is a *slot*, in
which this rank makes some of its dealt passes, or none. While every rank has its own batches, the
Trainer runs as it is.

Logged numbers and evaluations come from the present ranks (present_world.py). In each hook, `inner`
is the function that it replaces.
"""

from __future__ import annotations

import collections
import contextlib
import copy
import functools
import math
import sys
from typing import Any, Callable
from collections.abc import Iterator

import torch
from torch.utils.data import BatchSampler, DataLoader, DistributedSampler

from ...integrations import _lightning_position as positions
from ...integrations._saving import replaced
from ..base.imports import after_import
from ..base.internals import Name
from ..base.patching import Function, around
from ..run.batch_source import Batch, BatchSource, Rows
from ..run.dealing import Offer, Turn
from ..run.rank import Rank
from .present_world import among_present

_Trainer = Any  # Lightning is optional, so its types are not imported
_EVALUATED_WORLD = "_weightmesh_evaluated_world"  # a loop's last one, as (rank, size)


def install(rank: Rank, package: str) -> None:
    """Call it when `package` has been imported. Without one of these names, a job does not deal."""
    fabric = "lightning.fabric" if package == "lightning.pytorch" else "lightning_fabric"
    automatic = f"{package}.loops.optimization.automatic"
    names = (
        optimize := Name(automatic, "_AutomaticOptimization.run"),
        Name(automatic, "_AutomaticOptimization._training_step"),
        Name(automatic, "_AutomaticOptimization._make_zero_grad_fn"),
        Name(f"{package}.loops.fit_loop", "_FitLoop._should_accumulate"),
        end := Name(f"{package}.loops.fit_loop", "_FitLoop.on_run_end"),
        evaluate := Name(f"{package}.loops.evaluation_loop", "_EvaluationLoop.run"),
        predict := Name(f"{package}.loops.prediction_loop", "_PredictionLoop.run"),
        decide := Name(
            f"{package}.strategies.parallel", "ParallelStrategy.reduce_boolean_decision"
        ),
        reduce := Name(f"{fabric}.utilities.distributed", "_sync_ddp"),
        sampler_kwargs := Name(package, "Trainer.distributed_sampler_kwargs"),
    )
    if not all(each.exists() for each in names):
        return
    steps = _Steps(rank)
    optimize.around(steps.run_slot)
    for name in evaluate, predict:
        name.around(functools.partial(_evaluate, rank))

    @around(sys.modules[package].Trainer, "__init__")
    def make(inner: Function, /, *arguments: object, **named: object) -> None:
        rank.on_new_trainer()
        inner(*arguments, **named)

    @end.around
    def finish(inner: Function, loop: object) -> None:
        rank.on_loop_end()
        inner(loop)

    @reduce.around
    def reduce_metric(
        inner: Function, value: torch.Tensor, *rest: object, **named: object
    ) -> object:
        if not rank.may_lack_ranks:
            return inner(value, *rest, **named)
        if steps.is_extra_pass:  # a logger gets only the values of a step's last pass
            return value
        with rank.dealing.in_pass(False):
            return among_present(rank, lambda: inner(value, *rest, **named))

    @decide.around
    def reduce_decision(inner: Function, strategy: Any, *rest: object, **named: object) -> object:
        show = functools.partial(_show_world, strategy)
        return among_present(rank, lambda: inner(strategy, *rest, **named), show)

    def narrowed_sampler_kwargs(trainer: _Trainer) -> object:
        if not (rank.may_lack_ranks and rank.collectives.is_narrowed):
            return whole_world.fget(trainer)
        return {"num_replicas": trainer.world_size, "rank": trainer.global_rank}

    whole_world = sampler_kwargs.get()
    sampler_kwargs.set(property(narrowed_sampler_kwargs))


def install_in_torchmetrics(rank: Rank) -> None:
    def sync(inner: Function, /, *arguments: object, **named: object) -> object:
        return among_present(rank, lambda: inner(*arguments, **named))

    name = Name("torchmetrics.metric", "Metric._sync_dist")
    after_import(name.module, lambda _: name.around(sync) if name.exists() else None)


def _make_offer(trainer: _Trainer) -> Offer | str:
    """Returns an obstacle unless each rank's batches follow from the seed and the epoch."""
    loader = trainer.train_dataloader
    batches = getattr(loader, "batch_sampler", None)
    if type(loader) is not DataLoader or type(batches) is not BatchSampler:
        return "it has several data loaders, or one of its own kind"
    sampler: Any = batches.sampler
    if type(sampler) is not DistributedSampler:
        return "its dataset is a stream, or its sampler is no DistributedSampler"
    if (sampler.rank, sampler.num_replicas) != (trainer.global_rank, trainer.world_size):
        return "its ranks do not each read batches of their own"
    has_schedule = any("AccumulationScheduler" in type(x).__name__ for x in trainer.callbacks)
    is_in_order = getattr(loader, "in_order", True)
    fetches_itself = "LoaderIter" in type(trainer.fit_loop._data_fetcher).__name__
    if (
        has_schedule
        or fetches_itself
        or trainer.reload_dataloaders_every_n_epochs
        or not is_in_order
    ):
        return "its batches do not follow from the step"

    def order(epoch: int, rank: int) -> Iterator[Rows]:
        other = copy.copy(sampler)
        other.rank, other.epoch = rank, epoch
        return iter(BatchSampler(other, batches.batch_size, batches.drop_last))

    now = positions.read_position(trainer)
    last = positions.last_step(trainer, now)
    return Offer(
        BatchSource(loader, order, (sampler.seed, sampler.shuffle), batches.batch_size),
        now.accumulation,
        int(trainer.num_training_batches),
        now.step,
        int(last) if math.isfinite(last) else 0,
        # After a resume or a join, Lightning's loader begins its epoch anew.
        first_aligned_epoch=now.epoch + 1 if now.step else 0,
    )


class _Steps:
    """Makes this rank's passes. A machine's gradient stays the mean of its batches."""

    def __init__(self, rank: Rank) -> None:
        self._rank = rank
        self._turn: Turn | None = None
        self._loaded: list[Batch] = []  # what the script's loader has yielded in this step
        self._outputs: object = {}  # of the last pass; callbacks get them again in an empty slot
        self.is_extra_pass = False  # other ranks may not make the present one

    def run_slot(
        self, inner: Function, loop: Any, optimizer: object, index: int, given: dict[str, Any]
    ) -> object:
        if not torch.distributed.is_initialized():
            return inner(loop, optimizer, index, given)
        trainer, dealing = loop.trainer, self._rank.dealing
        if not dealing.is_in_loop:
            dealing.offer(lambda: _make_offer(trainer))
        if not dealing.is_in_loop:
            return inner(loop, optimizer, index, given)
        # On a machine that has just joined, `index` is that from before the join.
        index, passes = trainer.fit_loop.epoch_loop.batch_idx, trainer.accumulate_grad_batches
        slot = index % passes
        slots = min(passes, int(trainer.num_training_batches) - (index - slot))
        if slot == 0:
            self._turn, self._loaded = dealing.take(trainer.global_step, trainer.current_epoch), []
        name = next(iter(given))  # the batch is the first argument of training_step

        def make_passes(turn: Turn, passes: range) -> None:
            for k in passes:
                if k in turn.own:
                    given[name] = self._loaded[turn.own[k]]
                else:
                    given[name] = _prepare(trainer, dealing.batch(turn, k))
                with self._as_pass(loop, k, len(turn.batches), slots):
                    self._outputs = inner(loop, optimizer, index, given)

        if (turn := self._turn) is None or turn.is_plain:
            train = functools.partial(self._train, loop._training_step, 1)
            with replaced(loop, _training_step=train):
                self._outputs = inner(loop, optimizer, index, given)
        else:
            self._loaded.append(given[name])
            make_passes(turn, turn.passes_of(slot, slots))
        for turn in dealing.make_ups() if slot == slots - 1 else ():
            progress = copy.deepcopy(loop.optim_progress)  # Lightning's global_step comes from it
            progress.optimizer.step.total.completed -= 1
            with replaced(loop, optim_progress=progress):
                make_passes(turn, range(len(turn.batches)))
        return self._outputs

    @contextlib.contextmanager
    def _as_pass(self, loop: Any, index: int, count: int, slots: int) -> Iterator[None]:
        """Makes Lightning clear the gradients in the first pass, and step after the last."""
        make_zero_grad, is_last = loop._make_zero_grad_fn, index == count - 1
        methods = {
            "_training_step": functools.partial(self._train, loop._training_step, slots / count),
            "_make_zero_grad_fn": lambda _, each: None if index else make_zero_grad(0, each),
        }
        is_extra = not is_last and self._rank.dealing.has_unequal_passes
        accumulating = replaced(loop.trainer.fit_loop, _should_accumulate=lambda: not is_last)
        with accumulating, replaced(loop, **methods), replaced(self, is_extra_pass=is_extra):
            yield

    def _train(self, inner: Function, scale: float, given: object) -> object:
        with self._rank.dealing.in_pass():
            result = inner(given)
        if scale != 1 and result.closure_loss is not None:
            result.closure_loss = scale * result.closure_loss
        return result


def _prepare(trainer: _Trainer, batch: Batch) -> Batch:
    """Does what Lightning does between its loader and training_step."""
    batch = trainer.precision_plugin.convert_input(batch)
    batch = trainer.lightning_module._on_before_batch_transfer(batch, dataloader_idx=0)
    return trainer.strategy.batch_to_device(batch, dataloader_idx=0)


def _show_world(strategy: Any, rank: int, size: int) -> contextlib.AbstractContextManager[None]:
    return replaced(strategy.cluster_environment, global_rank=lambda: rank, world_size=lambda: size)


def _evaluate(rank: Rank, inner: Function, loop: Any) -> object:
    """Divides a validation, a test or a prediction among the present ranks."""
    trainer = loop.trainer
    undo: list[Callable[[], None]] = []  # forgets a try that a loss has cut short

    @contextlib.contextmanager
    def show(own: int, size: int) -> Iterator[None]:
        if undo:
            trainer._logger_connector.reset_results()
            undo.pop()()
        metrics = [x for x in trainer.lightning_module.modules() if hasattr(x, "add_state")]
        undo.append(_remember([trainer.lightning_module, *trainer.callbacks, *metrics]))
        whole = rank.agent.rank, rank.agent.world_size
        is_stale = vars(loop).get(_EVALUATED_WORLD, whole) != (own, size)
        with rank.passes.internal():
            if rank.world().holds_on_any(is_stale):  # new loaders take collectives of all ranks
                loop._combined_loader = None
        setattr(loop, _EVALUATED_WORLD, (own, size))
        set_up = functools.partial(_set_up_loaders, rank, loop, loop.setup_data, size)
        with _show_world(trainer.strategy, own, size), replaced(loop, setup_data=set_up):
            yield

    return among_present(rank, lambda: inner(loop), show, is_long=True)


def _set_up_loaders(rank: Rank, loop: Any, set_up: Callable[[], None], size: int) -> None:
    set_up()
    for loader in getattr(loop._combined_loader, "flattened", ()):
        if getattr(getattr(loader, "sampler", None), "num_replicas", size) != size:
            rank.collectives.fail(
                "the evaluation's own sampler still counts on the absent ranks. Make it within "
                "val_dataloader(), or leave it to Lightning"
            )


def _remember(objects: list[object]) -> Callable[[], None]:
    """Returns a function that restores what an evaluation usually collects in these objects."""

    def copied(value: Any) -> object:
        return value.clone() if isinstance(value, torch.Tensor) else copy.copy(value)

    kinds = list, dict, collections.defaultdict, int, float, torch.Tensor
    kept = [
        {k: copied(x) for k, x in vars(each).items() if type(x) in kinds and not k.startswith("_")}
        for each in objects
    ]

    def restore() -> None:
        for each, attributes in zip(objects, kept):
            vars(each).update(attributes)

    return restore
