"""Frees a model that the script has deleted, as torchrun would, under `weightmesh run --ddp`.

A script may delete its model to make room on the GPU for another one. But the *run*, in which the
machines sync, still holds that model. So the run ends once the script has no DDP wrapper left.

That needs an average with the other machines, and may fail. It therefore takes place where the
script asks for memory, and not in a finalizer, which could run anywhere and cannot raise.
"""

from __future__ import annotations

import gc

import torch

from torch.compiler import is_compiling
from ..base import internals
from ..base.patching import Function, around
from ..run.rank import Rank


def install(rank: Rank) -> None:
    collect = gc.collect

    def release() -> None:
        if rank.release_deleted_models():
            collect()

    @around(gc, "collect")
    def after_collection(inner: Function, *arguments: object, **named: object) -> object:
        found = inner(*arguments, **named)
        release()
        return found

    @around(torch.cuda, "empty_cache")
    def before_emptying(inner: Function) -> None:
        release()
        inner()

    @internals.MODULE_APPLY.around
    def before_move(inner: Function, module: object, /, *rest: object, **named: object) -> object:
        """The script may be moving its next model to the GPU."""
        if not is_compiling() and id(module) not in rank.models.module_ids:
            release()
        return inner(module, *rest, **named)
