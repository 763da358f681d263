"""Installs all hooks in a rank. boot/sitecustomize.py calls `install` when the script imports
PyTorch.

A backend of our own would not do, because PyTorch loads only one that the script names. PyTorch
also has no official hook for most of what a Rank must know. So its functions are replaced.
"""

from __future__ import annotations

import functools
import os
import signal
from types import ModuleType

import torch

from . import internals
from .imports import after_import
from .patching import around

_TORCHRUN = "torch.distributed.launcher.api"
_RELEASE_MIN = 1, 13


def install() -> None:
    if tuple(map(int, torch.__version__.split(".")[:2])) < _RELEASE_MIN:
        raise internals.unfit("it is too old")
    internals.check(internals.FOR_ALL_SCRIPTS)
    try:
        _install_all()
    except (AttributeError, ImportError, TypeError) as error:
        raise internals.unfit(error) from None


def _install_all() -> None:
    """The imports are here because they fail with a release of PyTorch that does not fit."""
    from . import (
        access_hooks,
        group_hooks,
        model_hooks,
        optimizer_hooks,
        resume_hooks,
        save_hooks,
        sharding_hooks,
    )
    from . import distributed_checkpoint as checkpoint
    from .hub import FOLDER_VARIABLE
    from .rank import Rank

    rank = Rank()
    for each in group_hooks, model_hooks, access_hooks, optimizer_hooks, save_hooks, sharding_hooks:
        each.install(rank)
    after_import(_TORCHRUN, functools.partial(_hook_torchrun, os.environ[FOLDER_VARIABLE]))
    after_import("accelerate.utils.launch", _skip_port_check)
    after_import(internals.SAVE_STATE_DICT.module, functools.partial(checkpoint.install, rank))
    after_import(internals.LOAD_STATE_DICT.module, lambda _: checkpoint.install_in_loader(rank))
    after_import("safetensors.torch", functools.partial(save_hooks.install_in_safetensors, rank))
    after_import(
        "transformers.trainer", functools.partial(resume_hooks.install_in_transformers, rank)
    )
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(
            f"{package}.trainer.trainer", functools.partial(resume_hooks.install_in_lightning, rank)
        )


def _hook_torchrun(folder: str, launcher: ModuleType) -> None:
    """Makes a torchrun within the command hand its ranks over to the agent; see inner_launch.py."""
    from .hub import connect_to_hub
    from .inner_launch import hand_over

    is_copy = os.environ.get("LOCAL_RANK", "0") != "0"

    @around(launcher, "launch_agent")
    def launch_agent(
        inner: object, config: object, entrypoint: object, args: list[object], **unused: object
    ) -> dict[int, object]:
        while is_copy:  # --nproc-per-node has started it, and the agent keeps only the first
            signal.pause()
        hand_over(connect_to_hub(folder), config, entrypoint, args)
        return {}


def _skip_port_check(launch: ModuleType) -> None:
    """accelerate wants a free port for torchrun's store, but the daemon has taken its place."""
    vars(launch)["is_port_in_use"] = lambda port=None: False
