"""Installs all hooks of `weightmesh run --ddp` in one rank of a training script.

boot/sitecustomize.py calls `install` when the script imports PyTorch. The hooks replace functions
of PyTorch and of some frameworks, and report the script's calls to one Rank object. Optional
packages are hooked only if the script imports them.

A torch.distributed backend of our own would not do, because PyTorch loads only one that the script
names. PyTorch also has no official hook for most of what the Rank must know.
"""

from __future__ import annotations

import functools
import os
import signal
from types import ModuleType
from typing import TYPE_CHECKING

import torch

from ..._base.version import is_pytorch_too_old
from ..base import internals
from ..base.imports import after_import
from ..base.patching import around

if TYPE_CHECKING:
    from torch.distributed.launcher.api import LaunchConfig

_TORCHRUN = "torch.distributed.launcher.api"


def install() -> None:
    """Installs the hooks, or exits with a message if they do not fit this release of PyTorch."""
    if is_pytorch_too_old(torch.__version__):
        raise internals.unfit("it is too old")
    internals.check(internals.FOR_ALL_SCRIPTS)
    try:
        _install_all()
    except (AttributeError, ImportError, TypeError) as error:
        raise internals.unfit(error) from None


def _install_all() -> None:
    """Imports the hooks only here, so that `install` can report an import that fails."""
    from ..agent.hub import FOLDER_VARIABLE
    from ..frameworks import (
        best_model,
        deal_lightning,
        deal_transformers,
        resume_hooks,
        token_counts,
        trl_logs,
    )
    from ..run.rank import Rank
    from . import (
        access_hooks,
        group_hooks,
        model_hooks,
        optimizer_hooks,
        read_hooks,
        release_hooks,
        save_hooks,
        sharding_hooks,
    )
    from . import distributed_checkpoint as checkpoint

    rank = Rank()
    for each in group_hooks, model_hooks, optimizer_hooks, sharding_hooks:
        each.install(rank)
    for each in access_hooks, read_hooks, save_hooks, release_hooks:
        each.install(rank)
    after_import(_TORCHRUN, functools.partial(_hook_torchrun, os.environ[FOLDER_VARIABLE]))
    after_import("accelerate.utils.launch", _skip_port_check)
    after_import(internals.SAVE_STATE_DICT.module, functools.partial(checkpoint.install, rank))
    after_import(internals.LOAD_STATE_DICT.module, lambda _: checkpoint.install_in_loader(rank))
    after_import("safetensors.torch", functools.partial(save_hooks.install_in_safetensors, rank))
    after_import(
        "transformers.trainer", functools.partial(resume_hooks.install_in_transformers, rank)
    )
    for each in deal_transformers, best_model, token_counts:
        after_import("transformers.trainer", functools.partial(each.install, rank))
    for name in trl_logs.TRAINERS:
        after_import(name, functools.partial(trl_logs.install, rank))
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(
            f"{package}.trainer.trainer", functools.partial(resume_hooks.install_in_lightning, rank)
        )
        after_import(package, lambda module: deal_lightning.install(rank, module.__name__))
    deal_lightning.install_in_torchmetrics(rank)


def _hook_torchrun(folder: str, launcher: ModuleType) -> None:
    """Makes a torchrun within the command, as of `accelerate launch`, start no ranks itself.

    It sends their command line to the agent, our replacement for torchrun, which listens in
    `folder`.
    """
    from ..agent.hub import connect_to_hub
    from ..agent.inner_launch import hand_over

    # With --nproc-per-node the agent has started the command several times. It needs only the first
    # copy, and kills the others.
    is_copy = os.environ.get("LOCAL_RANK", "0") != "0"

    @around(launcher, "launch_agent")
    def launch_agent(
        inner: object,
        config: LaunchConfig,
        entrypoint: object,
        args: list[object],
        **unused: object,
    ) -> dict[int, object]:
        while is_copy:
            signal.pause()
        hand_over(connect_to_hub(folder), config, entrypoint, args)
        return {}


def _skip_port_check(launch: ModuleType) -> None:
    """Turns off accelerate's check that torchrun's port is free. Our daemon may listen on it."""
    vars(launch)["is_port_in_use"] = lambda port=None: False
