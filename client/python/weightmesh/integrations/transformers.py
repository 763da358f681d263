"""MeshCallback for Hugging Face transformers, which makes a Trainer one replica of a run.

A *run* is one model's training on several machines. Each has a copy, a *replica*, and all share the
run's step. Importing this module wraps Trainer.train, so that a stopped training can resume by
itself. During each `train` call a Training (_transformers_training.py)

- syncs after each optimizer step;
- does a global average before the Trainer evaluates or saves;
- moves the Trainer's step and epoch when the run's step jumps, as after a join;
- saves on signals and stops, and leaves a *marker* file from which the next `train` resumes.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any, Callable

import transformers
from transformers import TrainerControl, TrainerState, TrainingArguments

from .._mesh.mesh import Mesh
from .._ranks.process_group import world_ranks
from . import _time_limit
from ._framework_replica import Settings, check_options
from ._resume_marker import ResumeMarker, first_rates, scale_rates
from ._transformers_epochs import EpochLoop, adjustable_epochs
from ._transformers_training import Training

__all__ = ["MeshCallback"]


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
        self._training: Training | None = None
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
            return self._train_or_abort(train, given)
        finally:
            self._marker, self._rate_factors = None, []

    def _train_or_abort(self, train: Callable[..., Any], given: dict[str, Any]) -> Any:
        try:
            return train(**given)
        except BaseException:
            if self._training is not None:
                self._training.abort()
            raise

    def on_train_begin(
        self, args: TrainingArguments, state: TrainerState, control: TrainerControl, **parts: Any
    ) -> None:
        if self._training is not None:  # the last training has ended with an error
            self._training.leave()
        # From now on SIGUSR1, with which Slurm announces its time limit, makes the Trainer save.
        _time_limit.watch()
        epochs, loader = EpochLoop(), parts["train_dataloader"]
        trainer = epochs.trainer
        scale_rates(self._rate_factors, [trainer.optimizer], [trainer.lr_scheduler])
        self._training = Training(epochs, self._settings, loader, self._marker)
        self.mesh = self._training.mesh

    def on_step_end(self, *unused: object, **unused_too: object) -> None:
        if self._training is not None:
            self._training.step()

    def on_train_end(self, *unused: object, **unused_too: object) -> None:
        training, self._training = self._training, None
        if training is not None:
            training.finish()


def _wrap_train() -> None:
    """Patches Trainer.train for the whole process. A Trainer without a MeshCallback is unaffected.

    The class must be patched, because a callback can be added at any time and is not notified.
    """
    train = transformers.Trainer.train

    @functools.wraps(train)
    def wrapper(trainer: transformers.Trainer, *arguments: Any, **named: Any) -> Any:
        own = [
            each for each in trainer.callback_handler.callbacks if isinstance(each, MeshCallback)
        ]
        names = list(inspect.signature(train).parameters)[1:]  # without `self`
        given = dict(zip(names, arguments), **named)
        if not own:
            return train(trainer, *arguments, **named)
        with adjustable_epochs(trainer):
            if given.get("trial") is not None:  # a trial of a hyperparameter search does not resume
                return own[0]._train_or_abort(functools.partial(train, trainer), given)
            return own[0]._train(trainer, functools.partial(train, trainer), given)

    transformers.Trainer.train = wrapper  # type: ignore[method-assign,assignment,unused-ignore]


_wrap_train()
