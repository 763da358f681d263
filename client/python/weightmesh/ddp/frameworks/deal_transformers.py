"""Deals the work of transformers' Trainer, and so of TRL's, under `weightmesh run --ddp`.

dealing.py explains the terms. The Trainer counts its accumulation passes itself, so it always gets
as many *slots* as it expects. A slot is a list of this rank's dealt batches, and may be empty.
While every rank has its own batches, the Trainer runs as it is.

Logged numbers and evaluations come from the present ranks (present_world.py). In each hook, `inner`
is the method that it replaces.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import sys
from types import ModuleType
from typing import Any
from collections.abc import Iterator

import torch
from torch.utils.data import BatchSampler, SequentialSampler

from ...integrations._saving import replaced
from ..base.patching import Function, around, by_name
from ..run.batch_source import Batch, BatchSource, Rows
from ..run.dealing import Offer, Turn
from ..run.rank import Rank
from .present_world import among_present

_Trainer = Any  # transformers is optional, so its types are not imported
# The private methods that the hooks replace. Without one of them, a job does not deal.
_METHODS = (
    *("_run_epoch", "_finalize_training", "get_batch_samples"),
    *("_track_num_input_tokens", "_clip_grad_norm"),
)
_FUNCTIONS = "nested_gather", "distributed_broadcast_scalars"  # they gather the loss and the FLOPs
_EVALUATED_WORLD = "_weightmesh_evaluated_world"  # the Trainer's last one, as (rank, size)


def install(rank: Rank, module: ModuleType) -> None:
    if not all(hasattr(module.Trainer, name) for name in _METHODS):
        return
    if not all(hasattr(module, name) for name in _FUNCTIONS):
        return
    hooked: set[type] = set()

    @around(module.Trainer, "__init__")
    def make(inner: Function, trainer: _Trainer, /, *arguments: object, **named: object) -> None:
        rank.on_new_trainer()
        # A subclass may evaluate without calling the method of its base.
        for kind in set(type(trainer).__mro__) - hooked:
            hooked.add(kind)
            for name in filter(vars(kind).__contains__, ("evaluate", "predict")):
                around(kind, name)(functools.partial(_evaluate, rank))
        inner(trainer, *arguments, **named)

    @around(module.Trainer, "_finalize_training")
    def finish(inner: Function, /, *arguments: object, **named: object) -> object:
        rank.on_loop_end()
        return inner(*arguments, **named)

    for name in _FUNCTIONS:
        setattr(module, name, functools.partial(_gather, rank, getattr(module, name)))

    @around(module.Trainer, "_run_epoch")
    def run_epoch(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> None:
        given = by_name(inner, (trainer, *rest), named)
        if torch.distributed.is_initialized() and not rank.dealing.is_in_loop:
            rank.dealing.offer(lambda: _make_offer(trainer, given["train_dataloader"]))
        if not torch.distributed.is_initialized() or not rank.dealing.is_in_loop:
            inner(trainer, *rest, **named)
            return
        epoch, handler = _Epoch(rank, trainer, given["epoch"]), trainer.callback_handler
        on_update = functools.partial(epoch.after_update, handler.on_optimizer_step, given["model"])
        with replaced(trainer, **epoch.methods), replaced(handler, on_optimizer_step=on_update):
            inner(trainer, *rest, **named)


def _gather(rank: Rank, inner: Function, *arguments: object, **named: object) -> object:
    return among_present(rank, lambda: inner(*arguments, **named))


def _make_offer(trainer: _Trainer, loader: Any) -> Offer | str:
    """Returns an obstacle unless each rank's batches follow from the seed and the epoch."""
    accelerate, args = sys.modules["accelerate.data_loader"], trainer.args
    shard = getattr(loader, "batch_sampler", None)
    if type(shard) is not accelerate.BatchSamplerShard:
        return "its dataset is a stream, or it has a data loader of its own"
    assert shard is not None
    batches = shard.batch_sampler
    known = accelerate.SeedableRandomSampler, SequentialSampler
    if type(batches) is not BatchSampler or type(batches.sampler) not in known:
        return "its sampler is not the Trainer's random or sequential one"
    if shard.num_processes != args.world_size or not (shard.even_batches or batches.drop_last):
        return "its ranks do not each read equally many batches of their own"
    if args.ignore_data_skip or args.auto_find_batch_size or not getattr(loader, "in_order", True):
        return "its batches do not follow from the step"
    syncs_each_pass = trainer.accelerator.gradient_state.plugin_kwargs.get("sync_each_batch")
    if syncs_each_pass or getattr(trainer, "is_distributed_loading_by_transformers", False):
        return "it reduces its gradients in a way of its own"

    def order(epoch: int, rank: int) -> Iterator[Rows]:
        other = copy.copy(shard)
        other.process_index, other.batch_sampler = rank, copy.copy(batches)
        other.batch_sampler.sampler = sampler = copy.copy(batches.sampler)
        vars(sampler).update(epoch=epoch, generator=None)
        yield from other

    size = batches.batch_size // (shard.num_processes if shard.split_batches else 1)
    source = BatchSource(loader, order, getattr(batches.sampler, "initial_seed", None), size)
    state = trainer.state
    passes = args.gradient_accumulation_steps
    return Offer(source, passes, len(shard), state.global_step, state.max_steps)


class _Slot(list):  # type: ignore[type-arg]
    """The batches of one of the Trainer's passes."""


def _batches_in(inputs: Any) -> list[Batch]:
    return inputs if isinstance(inputs, _Slot) else [inputs]


class _Epoch:
    """`methods` replace those of the Trainer during one epoch."""

    def __init__(self, rank: Rank, trainer: _Trainer, epoch: int) -> None:
        self._rank, self._dealing, self._trainer, self._epoch = rank, rank.dealing, trainer, epoch
        self._passes, self._weight = 0, 1.0  # of the present step
        hooks: dict[str, Function] = {
            "get_batch_samples": self._fetch,
            "training_step": self._train,
            "floating_point_ops": lambda inner, inputs: sum(map(inner, _batches_in(inputs))),
            "_track_num_input_tokens": self._count_tokens,
        }
        self.methods = {k: functools.partial(x, getattr(trainer, k)) for k, x in hooks.items()}
        self._gather_batches = trainer.get_batch_samples

    def after_update(self, inner: Function, model: torch.nn.Module, *arguments: object) -> object:
        """Takes the make-up steps, before the Trainer changes the learning rate."""
        trainer, control = self._trainer, inner(*arguments)
        for turn in self._dealing.make_ups():
            model.zero_grad()
            batches, tokens = self._load(turn, [], trainer.args.device)
            trainer.training_step(model, _Slot(batches), tokens)
            if trainer.args.max_grad_norm > 0:
                trainer._clip_grad_norm(model)
            trainer.callback_handler.on_pre_optimizer_step(*arguments)
            trainer.optimizer.step()
            control = inner(*arguments)
        return control

    def _fetch(
        self, inner: Function, iterator: Iterator[Batch], count: int, device: torch.device
    ) -> object:
        """Returns a step's slots, and the number of tokens by which its losses are divided."""
        turn = self._dealing.take(self._trainer.state.global_step, self._epoch)
        if turn is None or turn.is_plain:
            return inner(iterator, count, device)
        batches, tokens = self._load(turn, list(itertools.islice(iterator, count)), device)
        return [_Slot(batches[k] for k in turn.passes_of(n, count)) for n in range(count)], tokens

    def _load(self, turn: Turn, own: list[Batch], device: torch.device) -> tuple[list[Batch], Any]:
        """Returns the turn's batches and their tokens. `own` come from the script's loader."""
        move = sys.modules["accelerate.utils"].send_to_device
        dealt = [
            own[turn.own[k]] if k in turn.own else move(self._dealing.batch(turn, k), device)
            for k in range(len(turn.batches))
        ]
        batches, tokens = self._gather_batches(iter(dealt), len(dealt), device)
        self._passes, self._weight = len(batches), turn.weight
        return batches, tokens

    def _train(self, inner: Function, model: torch.nn.Module, inputs: Any, *rest: object) -> object:
        """Makes the passes of a slot. A machine's gradient stays the mean of its batches."""
        if not isinstance(inputs, _Slot):
            with self._dealing.in_pass():
                return inner(model, inputs, *rest)
        trainer, accelerator = self._trainer, self._trainer.accelerator
        ends_step, total = accelerator.sync_gradients, torch.zeros((), device=trainer.args.device)
        for k, batch in enumerate(inputs):
            with contextlib.ExitStack() as stack:
                # In the other slots the Trainer itself has turned the sync of gradients off.
                if ends_step and k < len(inputs) - 1:
                    stack.enter_context(accelerator.no_sync(model))
                stack.enter_context(self._dealing.in_pass())
                accelerator.sync_gradients = ends_step and k == len(inputs) - 1
                trainer.current_gradient_accumulation_steps = self._passes
                total = total + inner(model, batch, *rest)
        return self._weight * total  # it only goes into the log, as a mean of all ranks

    def _count_tokens(self, inner: Function, inputs: Any) -> None:
        """Counts a slot's tokens with one gather, because all ranks have equally many slots."""
        trainer, state = self._trainer, self._trainer.state
        if trainer.args.include_num_input_tokens_seen in ("no", False):
            return
        before = state.num_input_tokens_seen
        with replaced(trainer.accelerator, gather=lambda own: own):
            for batch in _batches_in(inputs):
                inner(batch)
        own = torch.tensor(state.num_input_tokens_seen - before, device=trainer.args.device)
        counts = among_present(self._rank, lambda: trainer.accelerator.gather(own), _show_world)
        state.num_input_tokens_seen = before + int(counts.sum())


@contextlib.contextmanager
def _show_world(rank: int, size: int) -> Iterator[None]:
    """Makes accelerate, and with it the TrainingArguments, see the narrowed world."""
    module = sys.modules["accelerate.state"]
    with contextlib.ExitStack() as stack:
        # All objects of one class share their attributes.
        for kind in module.PartialState, module.AcceleratorState:
            shared = kind._shared_state
            if "num_processes" in shared:
                stack.callback(
                    shared.update, {k: shared[k] for k in ("num_processes", "process_index")}
                )
                shared.update(num_processes=size, process_index=rank)
        yield


def _evaluate(
    rank: Rank, inner: Function, trainer: _Trainer, /, *rest: object, **named: object
) -> object:
    """Divides an evaluation or a prediction among the present ranks."""
    tries = itertools.count()

    @contextlib.contextmanager
    def show(own: int, size: int) -> Iterator[None]:
        if next(tries):
            if trainer.args.batch_eval_metrics:
                rank.collectives.fail("a machine was lost in an evaluation with batch_eval_metrics")
            getattr(trainer, "_metrics", {}).get("eval", {}).clear()  # TRL collects them there
        # With persistent workers, the Trainer keeps the loaders that it has made for another world.
        if getattr(trainer, _EVALUATED_WORLD, None) != (own, size):
            getattr(trainer, "_eval_dataloaders", {}).clear()
            setattr(trainer, _EVALUATED_WORLD, (own, size))
        # A DeviceMesh would tell the loaders the size of the whole world.
        is_whole = size == rank.agent.world_size
        without_mesh = {} if is_whole else {"_prepare_device_mesh": lambda: None}
        with _show_world(own, size), replaced(trainer.accelerator, **without_mesh):
            yield

    return among_present(rank, lambda: inner(trainer, *rest, **named), show, is_long=True)
