"""Makes Lightning or transformers write a checkpoint on our request, as after SIGTERM.

The MeshCallbacks and `weightmesh run --ddp` both use it. `ranks` are the processes that save
together. ranks.on_all(f) runs f on each, and raises on all of them if it fails on any.

The frameworks' own saving has a barrier after the write, so an error on one rank would hang the
others. These wrappers raise the error on all ranks. They also make sure that a failed save is
noticed, and leaves nothing that a resume could mistake for a checkpoint.
"""

from __future__ import annotations

import contextlib
import os
import shutil
import sys
from typing import Any, Callable
from collections.abc import Iterator

from .._ranks.ranks import Ranks
from ._lightning_permissions import keeping_permissions


@contextlib.contextmanager
def replaced(owner: object, **values: object) -> Iterator[None]:
    """Sets instance attributes of `owner` for the duration of the block."""
    before = {name: vars(owner)[name] for name in values if name in vars(owner)}
    vars(owner).update(values)
    try:
        yield
    finally:
        for name in values:
            del vars(owner)[name]
        vars(owner).update(before)


def save_with_transformers(trainer: Any, ranks: Ranks, save: Callable[[], None]) -> str:
    """Runs save(), which calls Trainer._save_checkpoint. Returns the checkpoint's folder."""
    path = os.path.join(trainer.args.output_dir, f"checkpoint-{trainer.state.global_step}")
    save_model, is_new = trainer.save_model, not os.path.exists(path)

    def save_model_together(*arguments: object, **named: object) -> None:  # a barrier follows it
        ranks.on_all(lambda: save_model(*arguments, **named))

    try:
        with replaced(trainer, save_model=save_model_together):
            ranks.on_all(save)
    except BaseException:
        # trainer_state.json is written last, so without it the checkpoint is incomplete.
        if is_new and not _has_content(os.path.join(path, "trainer_state.json")):
            shutil.rmtree(path, ignore_errors=True)
        raise
    return path


def save_with_lightning(trainer: Any, ranks: Ranks, path: str) -> None:
    """Runs trainer.save_checkpoint(path) on all ranks."""
    with keeping_permissions(trainer):
        _save_together(trainer, ranks, path)


def _save_together(trainer: Any, ranks: Ranks, path: str) -> None:
    strategy = trainer.strategy
    # Lightning writes only on global rank 0. If that is on another machine, our first rank does it.
    stands_in = ranks.rank == 0 and not trainer.is_global_zero
    write = strategy.checkpoint_io.save_checkpoint if stands_in else strategy.save_checkpoint
    # Only the default plugin is known to have written exactly `path` when it returns.
    is_checked = ranks.rank == 0 and type(strategy.checkpoint_io).__name__ == "TorchCheckpointIO"

    def write_and_check(*arguments: object, **named: object) -> None:
        if "://" in path:  # a new connection reads the credentials again
            fsspec = sys.modules["fsspec"]
            fsspec.get_filesystem_class(path.partition("://")[0]).clear_instance_cache()
        before = is_checked and _describe(path)
        write(*arguments, **named)
        if is_checked and _describe(path) == before:  # Lightning hides a PermissionError
            raise PermissionError(f"the write to {path} was refused. Check the keys or permissions")

    def write_together(*arguments: object, **named: object) -> None:  # a barrier follows it
        ranks.on_all(lambda: write_and_check(*arguments, **named))

    with replaced(strategy, save_checkpoint=write_together):
        trainer.save_checkpoint(path)


def _describe(path: str) -> object:
    """Metadata that changes whenever the file or object is replaced; None if it is missing."""
    system, name = sys.modules["fsspec"].core.url_to_fs(path)
    system.invalidate_cache()
    return system.info(name) if system.exists(name) else None


def _has_content(path: str) -> bool:
    return os.path.isfile(path) and os.path.getsize(path) > 0
