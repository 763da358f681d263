"""The entry into a rank. PyTorch loads only a backend that the script names, and has no hook for
most of what a Rank must know, so functions are replaced."""

from __future__ import annotations

import functools
import importlib
import os
import signal
from types import ModuleType

import torch

from .imports import after_import

_CHECKPOINT_SAVER = "torch.distributed.checkpoint.state_dict_saver"
_TORCHRUN = "torch.distributed.launcher.api"
_RELEASE_MIN = 1, 13
_NEEDED = (
    "distributed.Backend.register_backend",
    "distributed.FileStore",
    "distributed.utils._sync_module_states",
    "nn.parallel.distributed._get_default_group",
    "nn.Module._apply",
    "_C._distributed_c10d._create_work_from_future",
)


def unfit(cause: object) -> SystemExit:
    return SystemExit(
        f"weightmesh: the hooks of --ddp do not fit PyTorch {torch.__version__} ({cause}). Install "
        "a release from 1.13 to 2.16, or a newer weightmesh"
    )


def install() -> None:
    if tuple(map(int, torch.__version__.split(".")[:2])) < _RELEASE_MIN:
        raise unfit("it is too old")
    try:
        importlib.import_module("torch.distributed.utils")
        for path in _NEEDED:
            functools.reduce(getattr, path.split("."), torch)
        _install_all()
    except (AttributeError, ImportError, TypeError) as error:
        raise unfit(error) from None


def _install_all() -> None:
    """These imports need a release of PyTorch that fits."""
    from . import access_hooks, group_hooks, model_hooks, optimizer_hooks, resume_hooks, save_hooks
    from . import distributed_checkpoint as checkpoint
    from .hub import FOLDER_VARIABLE
    from .rank import Rank

    rank = Rank()
    group_hooks.install(rank, unfit)
    for each in model_hooks, access_hooks, optimizer_hooks, save_hooks:
        each.install(rank)
    after_import(_TORCHRUN, functools.partial(_hook_torchrun, os.environ[FOLDER_VARIABLE]))
    after_import("accelerate.utils.launch", _skip_port_check)
    after_import("torch.distributed.fsdp", _refuse_sharding)
    after_import(_CHECKPOINT_SAVER, functools.partial(checkpoint.install, rank))
    after_import("safetensors.torch", functools.partial(save_hooks.install_in_safetensors, rank))
    after_import(
        "transformers.trainer", functools.partial(resume_hooks.install_in_transformers, rank)
    )
    for package in "lightning.pytorch", "pytorch_lightning":
        after_import(
            f"{package}.trainer.trainer", functools.partial(resume_hooks.install_in_lightning, rank)
        )


def _hook_torchrun(folder: str, launcher: ModuleType) -> None:
    from .hub import connect_to_hub
    from .inner_launch import hand_over
    from .patching import around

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


def _refuse_sharding(fsdp: ModuleType) -> None:
    from . import guards
    from .patching import around

    def refuse(*unused: object, **unused_too: object) -> None:
        guards.refuse_sharding("FSDP")

    around(fsdp.FullyShardedDataParallel, "__init__")(refuse)
    if hasattr(fsdp, "fully_shard"):
        around(fsdp, "fully_shard")(refuse)
