"""At the end of a Lightning run, finds the best checkpoint across all replicas.

*Replicas* are the Trainers that train one model together. One that joined late has missed some
validations, so its ModelCheckpoint may not have the run's best model. So each replica loads its own
best checkpoint, and all receive the one with the top score. A replica whose own was worse saves
that model as `best-of-run-METRIC.ckpt`, and points its ModelCheckpoint at the file.
"""

from __future__ import annotations

import inspect
import logging
import os
from typing import TYPE_CHECKING, Any

import torch

from ._framework_replica import BEST_NAME, FrameworkReplica
from ._lightning_permissions import keeping_permissions

if TYPE_CHECKING:
    import lightning.pytorch as pl

_log = logging.getLogger("weightmesh")


def take_best(trainer: pl.Trainer, saver: Any, replica: FrameworkReplica) -> None:
    """Does that for the ModelCheckpoint `saver`. All replicas and ranks call it together.

    Afterwards the module has its last weights again.
    """
    module = trainer.lightning_module
    if replica.mesh.replicas() < 2:
        return
    last_weights = {
        name: value.to("cpu", copy=True) if isinstance(value, torch.Tensor) else value
        for name, value in module.state_dict().items()
    }
    try:
        sign = 1 if saver.mode == "max" else -1  # makes a higher score better
        has_own = trainer.is_global_zero and _load_best(trainer, saver)
        own_score = sign * float(saver.best_model_score) if has_own else None
        better_score = replica.take_best(own_score)  # None unless another replica's is better
        if better_score is not None:
            name = f"{BEST_NAME}-{saver.monitor.replace('/', '-')}{saver.FILE_EXTENSION}"
            saver.best_model_path = os.path.join(saver.dirpath, name)
            saver.best_model_score = torch.tensor(sign * better_score)
            with keeping_permissions(trainer):
                trainer.save_checkpoint(saver.best_model_path, weights_only=True)
    finally:
        module.load_state_dict(last_weights)


def _load_best(trainer: pl.Trainer, saver: pl.callbacks.ModelCheckpoint) -> bool:
    """Loads this replica's best checkpoint into the module. Returns False if there is none."""
    if saver.best_model_score is None or not saver.best_model_path:
        return False
    load = trainer.strategy.checkpoint_io.load_checkpoint
    # The Trainer has written this file itself, and its hyperparameters may be any objects.
    takes_flag = "weights_only" in inspect.signature(load).parameters
    try:
        found = load(saver.best_model_path, **({"weights_only": False} if takes_flag else {}))
    except OSError as error:
        _log.warning("the best checkpoint cannot be offered to the other replicas: %s", error)
        return False
    trainer.lightning_module.load_state_dict(found["state_dict"], strict=False)
    return True
