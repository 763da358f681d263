"""The private names of PyTorch that the hooks of `weightmesh run --ddp` use.

The hooks replace or call these functions, classes and tables, which any release of PyTorch may
change. So all are listed here, in groups by the feature that needs them. Each group is checked
before its first hook is installed. A script then ends at once with the missing name, and only if it
needs that group.
"""

from __future__ import annotations

import functools
import importlib
from typing import Any, NamedTuple

import torch

from . import patching


def unfit(cause: object) -> SystemExit:
    """Returns the error for a release of PyTorch with which the hooks do not work."""
    return SystemExit(
        f"weightmesh: the hooks of --ddp do not fit PyTorch {torch.__version__} ({cause}). Install "
        f"a release from 2.6 to 2.16, or a newer weightmesh"
    )


class Name(NamedTuple):
    """A private function, class or table of PyTorch. It is looked up only when it is used."""

    module: str
    path: str  # within the module

    def get(self) -> Any:
        return getattr(*self._place())

    def exists(self) -> bool:
        try:
            return hasattr(*self._place())
        except (AttributeError, ImportError):
            return False

    def around(self, outer: patching.Function) -> None:
        """A decorator that replaces the function, also in the modules that have imported it.

        `outer` gets the replaced function as its first argument.
        """
        patching.around(*self._place())(outer)

    def set(self, value: object) -> None:
        """Replaces it only in its own module.

        Modules that have imported the name keep the original.
        """
        setattr(*self._place(), value)

    def _place(self) -> tuple[object, str]:
        """The module or class that has the name, and the name of the attribute."""
        *owners, name = self.path.split(".")
        return functools.reduce(getattr, owners, importlib.import_module(self.module)), name


def check(names: tuple[Name, ...]) -> None:
    """Exits unless all names exist. `oldest` is the first release of PyTorch that has them."""
    for each in names:
        if not each.exists():
            raise unfit(f"{each.module} has no {each.path}")


_C10D, _DDP = "torch.distributed.distributed_c10d", "torch.nn.parallel.distributed"
# For process groups, DistributedDataParallel, moves of a module, and GradScaler.
FOR_ALL_SCRIPTS = (
    (WORK := Name("torch", "_C._distributed_c10d.Work")),
    (WORK_FROM_FUTURE := Name("torch", "_C._distributed_c10d._create_work_from_future")),
    (BACKENDS_OF_GROUPS := Name(_C10D, "_pg_map")),
    (RANKS_OF_GROUPS := Name(_C10D, "_pg_group_ranks")),
    (STORE_BARRIER := Name(_C10D, "_store_based_barrier")),
    (DEFAULT_GROUP_OF_DDP := Name(_DDP, "_get_default_group")),
    (FIND_TENSORS := Name(_DDP, "_find_tensors")),
    (SYNC_MODULE_STATES := Name("torch.distributed.utils", "_sync_module_states")),
    (MODULE_APPLY := Name("torch.nn", "Module._apply")),
    (UNSCALE_GRADIENTS := Name("torch.amp", "GradScaler._unscale_grads_")),
)

# Older releases lack these, and the features that need them.
CONFIGS_OF_GROUPS = Name(_C10D, "_pg_backend_config")
SET_TIMEOUT = Name(_C10D, "_set_pg_timeout")
DEFAULT_DEVICE = Name(_C10D, "_get_pg_default_device")
BROADCAST_TENSORS = Name("torch.distributed._state_dict_utils", "_broadcast_tensors")
SAVE_STATE_DICT = Name("torch.distributed.checkpoint.state_dict_saver", "_save_state_dict")
LOAD_STATE_DICT = Name("torch.distributed.checkpoint.state_dict_loader", "_load_state_dict")
UNFLATTEN_MESH = Name("torch.distributed", "DeviceMesh._unflatten")
REPLICATE = Name("torch.distributed._composable.replicate", "replicate")
REPLICATE_WITH_FSDP = Name("torch.distributed._composable.replicate_with_fsdp", "replicate")
FUNCTIONAL_COLLECTIVES = "torch.distributed._functional_collectives"

_FSDP = "torch.distributed.fsdp._fully_shard._fsdp_"
# For `fully_shard`.
FOR_FSDP = (
    (FSDP_INIT := Name(_FSDP + "state", "FSDPState.init")),
    (FSDP_PRE_FORWARD := Name(_FSDP + "state", "FSDPState._pre_forward")),
    (FSDP_POST_FORWARD := Name(_FSDP + "state", "FSDPState._post_forward")),
    (FSDP_FIND_SHARDS := Name(_FSDP + "common", "FSDPMeshInfo.__post_init__")),
    (FSDP_FIND_REPLICAS := Name(_FSDP + "common", "DDPMeshInfo.__post_init__")),
    (FSDP_DEFAULT_MESH := Name(_FSDP + "init", "_init_default_fully_shard_mesh")),
    (DTENSOR_CHUNKS := Name("torch.distributed.tensor", "DTensor.__create_chunk_list__")),
    SAVE_STATE_DICT,
    LOAD_STATE_DICT,
)
# For `replicate`, the version of DDP without a wrapper.
FOR_REPLICATE = (
    (REPLICATE_INIT := Name(REPLICATE.module, "_ReplicateState.init")),
    (DDP_PRE_FORWARD := Name(_DDP, "DistributedDataParallel._pre_forward")),
    (DDP_POST_FORWARD := Name(_DDP, "DistributedDataParallel._post_forward")),
)
# For ZeroRedundancyOptimizer.
ZERO_BROADCAST = Name(
    "torch.distributed.optim.zero_redundancy_optimizer", "ZeroRedundancyOptimizer._sync_params"
)
