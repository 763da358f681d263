"""Keeps `load_best_model_at_end` of transformers right when each machine has its own disk.

Under `weightmesh run --ddp` only rank 0 writes checkpoints, and after a restart another machine may
be rank 0. So all ranks follow what that one has. In each hook, `inner` is the method that it
replaces.
"""

from __future__ import annotations

import os
from types import ModuleType
from typing import Any

import torch

from ...integrations._saving import replaced
from ..base.patching import Function, around
from ..base.reports import log
from ..run.rank import Rank

_Trainer = Any  # transformers is optional, so its types are not imported


def install(rank: Rank, module: ModuleType) -> None:
    if not all(hasattr(module.Trainer, x) for x in ("_init_training_state", "_finalize_training")):
        return

    def applies(trainer: _Trainer) -> bool:
        if not torch.distributed.is_initialized() or rank.agent.nnodes == 1:
            return False
        return trainer.state.best_global_step is not None and not rank.agent.plan.keeps_going

    @around(module.Trainer, "_init_training_state")
    def resume(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> object:
        result, state = inner(trainer, *rest, **named), trainer.state
        if not applies(trainer) or not trainer.args.load_best_model_at_end:
            return result
        if rank.world().on_first(lambda: _is_complete(_best_folder(trainer))):
            state.best_model_checkpoint = _best_folder(trainer)
        else:
            log(
                f"the best checkpoint so far, that of step {state.best_global_step}, is on none of "
                "the machines. The best of the coming ones takes its place"
            )
            state.best_metric = state.best_global_step = state.best_model_checkpoint = None
        return result

    @around(module.Trainer, "_finalize_training")
    def finish(inner: Function, trainer: _Trainer, /, *rest: object, **named: object) -> object:
        if (
            not applies(trainer)
            or not trainer.args.load_best_model_at_end
            or trainer.is_fsdp_enabled
        ):
            return inner(trainer, *rest, **named)
        folder, load = _best_folder(trainer), trainer._load_best_model
        has_files = rank.world().on_all(lambda: _is_complete(folder))
        if all(has_files) or not has_files[0]:
            return inner(trainer, *rest, **named)

        def load_and_share() -> None:
            rank.end_run()  # or its last average would mix the best weights with the last ones
            if _is_complete(folder):
                load()
            rank.share_weights(trainer.model)

        trainer.state.best_model_checkpoint = folder
        with replaced(trainer, _load_best_model=load_and_share):
            return inner(trainer, *rest, **named)


def _best_folder(trainer: _Trainer) -> str:
    return os.path.join(trainer.args.output_dir, f"checkpoint-{trainer.state.best_global_step}")


def _is_complete(folder: str) -> bool:
    """On the other machines the folder has only their ranks' random states."""
    return os.path.exists(os.path.join(folder, "trainer_state.json"))
