"""Lets transformers and Lightning resume after `weightmesh stop`, with an unchanged command.

Under `weightmesh run --ddp` the stop writes the framework's checkpoint, and a *resume marker*: a
small file that names it. These hooks make the next `train` or `fit` start from that checkpoint, and
remove the marker when the training has finished.

A checkpoint also restores the learning rates. If the user has changed them in the script since, the
hooks scale the restored rates by the same factors. In each hook, `inner` is the method that it
replaces. `rank.world().on_first(f)` gives all ranks the result of f() on the lowest rank.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

`note_checkpoint` writes the marker while that `is_active`, which is during the save for a stop. It
also moves an existing marker to each newer checkpoint. `finish` removes the marker. The marker also
stores the script's initial learning rates, which `first_rates` reads from the optimizers.
"""

from __future__ import annotations

import functools
import os
import sys
from types import ModuleType
from typing import TYPE_CHECKING, Any

import torch

from ..._base.messages import say
from ..._base.secrets import without_url_secrets
from ..._ranks.ranks import Ranks
from ...integrations._lightning_resume import use_resume_marker
from ...integrations._resume_marker import ResumeMarker, checkpoint_with, first_rates, scale_rates
from ...integrations._saving import replaced
from ..base.patching import Function, around, by_name
from ..run.rank import Rank
from ..script.loops import RESUME_MARKER

if TYPE_CHECKING:
    import lightning.pytorch as pl


class _JobResumeMarker(ResumeMarker):
    """A marker for the whole job. Each machine may have its own disk, so the lowest rank's counts.

    A machine that joins a running job uses none, because it gets the others' state.
    """

    def __init__(self, rank: Rank, folder: str, name: str, model: torch.nn.Module) -> None:
        # The base class runs without collectives. Its rank only decides who writes and logs.
        alone = Ranks()
        alone.rank = rank.agent.local_rank
        super().__init__(folder, name, model, alone)
        self._rank, self._has_found = rank, False

    def find(self, after_step: int = 0) -> str | None:
        """The checkpoint to resume from, as a path on this machine; None if there is none."""

        def find_here() -> str | None:
            if (path := ResumeMarker.find(self, after_step)) is not None:
                say(
                    f"the job has not finished, and resumes from {without_url_secrets(path)}. To "
                    f"start over instead, remove {self._file}"
                )
            path = path or self._find_unmarked()
            # A relative path also fits machines whose output folders are elsewhere.
            return path if path is None or "://" in path else os.path.relpath(path, self._folder)

        path = None if self._rank.agent.is_joining else self._rank.world().on_first(find_here)
        self._has_found = path is not None
        return path and self._resolve(path)

    def _find_unmarked(self) -> str | None:
        """A job that deals its work restarts without rank 0, also if it has written no marker."""
        agent, files = self._rank.agent, self._rank.files
        is_own_restart = files.info.restart_count and not (agent.plan.restarts or agent.run_count)
        file = files.expected_file() if is_own_restart else None
        return file and checkpoint_with(file)

    def common_rate_factors(self, rates: list[float]) -> list[float]:
        """The factors by which the user has changed the learning rates, equal on all ranks."""
        own = self.rate_factors(rates)
        return self._rank.world().on_first(lambda: own) if self._has_found else []

    def note_checkpoint(self, step: int, path: str) -> None:
        """In a job that may restart at any time, each checkpoint is one to resume from."""
        agent = self._rank.agent
        if agent.is_lowest:
            with replaced(self, is_active=self.is_active or agent.plan.restarts):
                super().note_checkpoint(step, path)


def install_in_transformers(rank: Rank, module: ModuleType) -> None:
    @around(module.Trainer, "train")
    def train(inner: Function, trainer: Any, *arguments: object, **named: object) -> object:
        """Chooses the checkpoint to resume from, unless the script has named one."""
        given = by_name(inner, (trainer, *arguments), named)
        # A run in one process, or a trial of a hyperparameter search, is left alone.
        if not torch.distributed.is_initialized() or given.get("trial") is not None:
            return inner(trainer, *arguments, **named)
        marker = _JobResumeMarker(rank, str(trainer.args.output_dir), "", trainer.model)
        start, rest = given.get("resume_from_checkpoint"), arguments[1:]
        named.pop("resume_from_checkpoint", None)
        # A machine that joins a running job gets the others' state, and loads no checkpoint.
        if rank.agent.is_joining:
            start = None
        else:
            # With None or True the script has named no particular checkpoint.
            if rank.world().on_first(lambda: start in (None, True)):
                start = marker.find() or start
            start = _as_on_lowest_rank(rank, start, str(trainer.args.output_dir))
        # The Trainer has no optimizer yet unless the script has given it one.
        rates = first_rates(filter(None, [trainer.optimizer])) or [trainer.args.learning_rate]
        factors, load = marker.common_rate_factors(rates), trainer._load_optimizer_and_scheduler

        def load_and_scale(*arguments: object, **named: object) -> None:
            load(*arguments, **named)
            scale_rates(factors, [trainer.optimizer], [trainer.lr_scheduler])

        with replaced(
            trainer, _load_optimizer_and_scheduler=load_and_scale, **{RESUME_MARKER: marker}
        ):
            result = inner(trainer, start, *rest, **named)
        marker.finish()
        return result

    @around(module.Trainer, "_save_checkpoint")
    def save(inner: Function, trainer: Any, *arguments: object, **named: object) -> None:
        """Notes each complete checkpoint, so that the marker can follow to a newer one."""
        inner(trainer, *arguments, **named)
        if best := trainer.state.best_model_checkpoint:  # the next rank 0 loads it at the end
            rank.files.attach(best)
        step, marker = trainer.state.global_step, getattr(trainer, RESUME_MARKER, None)
        # Only a rank that writes notes it, and a checkpoint without the optimizer is no use.
        if (
            marker is not None
            and trainer.args.should_save
            and not getattr(trainer.args, "save_only_model", False)
        ):
            marker.note_checkpoint(
                step, os.path.join(trainer.args.output_dir, f"checkpoint-{step}")
            )


def _as_on_lowest_rank(rank: Rank, start: Any, folder: str) -> Any:
    """Returns the checkpoint that the lowest rank resumes from, as a path on this machine.

    `start` is the argument `resume_from_checkpoint`: a path, True for the last checkpoint, or None
    or False for none. On a machine without rank 0 the checkpoint folders hold only the random
    state, and the script may have taken the highest of them for the last checkpoint.
    """
    find_last = sys.modules["transformers.trainer_utils"].get_last_checkpoint
    own = find_last(folder) if start is True and os.path.isdir(folder) else start
    name = rank.world().on_first(
        lambda: "" if own in (None, False, True, "") else os.path.relpath(own, folder)
    )
    return os.path.join(folder, name) if name.startswith("checkpoint-") else start


def install_in_lightning(rank: Rank, module: ModuleType) -> None:
    if hasattr(handlers := getattr(module, "_SignalConnector", None), "_sigterm_notifier_fn"):
        around(handlers, "_sigterm_notifier_fn")(_note_sigterm)

    @around(module.Trainer, "_fit_impl")
    def fit(inner: Function, trainer: Any, *arguments: object, **named: object) -> object:
        """Makes Lightning resume from the marker's checkpoint, with the script's present rates."""
        # The script's own learning rates, if make_marker has had to read them early.
        rates: list[float] = []

        def make_marker(folder: str, name: str) -> ResumeMarker | None:
            # Such a strategy loads its optimizers with the model, so read the script's rates now.
            if trainer.strategy.restore_checkpoint_after_setup:
                rates[:] = first_rates(trainer.optimizers)
            if torch.distributed.is_initialized() and trainer.world_size > 1:
                new = _JobResumeMarker(rank, folder, name, trainer.lightning_module)
                setattr(trainer, RESUME_MARKER, new)
            return getattr(trainer, RESUME_MARKER, None)

        connector = trainer._checkpoint_connector
        # Lightning now calls make_marker when it chooses the checkpoint to resume from.
        use_resume_marker(trainer, make_marker)
        restore = functools.partial(_restore_and_scale, trainer, connector, rates)
        connector.restore_training_state = restore
        with replaced(trainer, **{RESUME_MARKER: None}):
            result = inner(trainer, *arguments, **named)
            if (marker := getattr(trainer, RESUME_MARKER)) is not None:
                marker.finish()
        return result

    @around(module.Trainer, "save_checkpoint")
    def save(inner: Function, trainer: pl.Trainer, *arguments: object, **named: object) -> None:
        inner(trainer, *arguments, **named)
        for callback in trainer.checkpoint_callbacks:  # the next rank 0 may need the best model
            rank.files.attach(getattr(callback, "best_model_path", ""))
        given = by_name(inner, (trainer, *arguments), named)
        marker = getattr(trainer, RESUME_MARKER, None)
        # Rank 0 writes the checkpoint. During a stop another rank may have stood in for it.
        is_written = marker is not None and (trainer.is_global_zero or marker.is_active)
        if marker is not None and is_written and not given.get("weights_only"):
            marker.note_checkpoint(trainer.global_step, str(given["filepath"]))


def _note_sigterm(inner: Function, *arguments: object) -> None:
    """Runs Lightning's SIGTERM handler without its broadcast, which others do not expect."""
    with replaced(torch.distributed, broadcast=lambda *unused, **unused_too: None):
        inner(*arguments)


def _restore_and_scale(trainer: pl.Trainer, connector: Any, rates: list[float]) -> None:
    """Runs once in place of `restore_training_state`, and then applies the change of the rates."""
    del connector.restore_training_state
    rates, marker = rates or first_rates(trainer.optimizers), getattr(trainer, RESUME_MARKER, None)
    connector.restore_training_state()
    if marker is not None:
        schedulers = [config.scheduler for config in trainer.lr_scheduler_configs]
        scale_rates(marker.common_rate_factors(rates), trainer.optimizers, schedulers)
