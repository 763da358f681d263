"""Chooses the subclass of Weights that presents a script's model to the C library."""

from __future__ import annotations

import sys
from typing import Any
from collections.abc import Sequence

from .._base.version import is_pytorch_too_old
from .._values.values import is_tensor
from .arrays import ArrayWeights
from .trees import CONTAINERS, flatten
from .weights import Weights


def read_weights(
    model: Any,
    frozen: bool,
    group: Any,
    masters: Any,
    local: Sequence[str],
    share_moments: bool | None,
) -> Weights:
    """The arguments are those of Mesh. Raises TypeError if `model` is of no known kind."""
    is_tree = isinstance(model, CONTAINERS)
    if is_tree and not any(map(_is_of_pytorch, flatten(model).values())):
        if masters is not None or local or group is not None:
            raise TypeError(
                "master_weights, local and group are for a torch.nn.Module, not for NumPy arrays"
            )
        return ArrayWeights(model)
    if not is_tree and not hasattr(model, "named_parameters"):
        raise TypeError(
            f"the model is a {type(model).__name__}; Mesh takes a torch.nn.Module, or lists and "
            "dictionaries of modules or of NumPy arrays"
        )
    if is_pytorch_too_old(version := sys.modules["torch"].__version__):
        raise RuntimeError(f"weightmesh needs PyTorch 2.6 or later, and this is {version}")
    from .group_module import GroupWeights  # these need PyTorch
    from .module import ModuleWeights, unwrap
    from .sharded_module import ShardWeights, is_sharded

    module = unwrap(model, group is not None)
    if is_sharded(module):
        return ShardWeights(module, frozen, masters, local, group, share_moments)
    if group is not None:
        return GroupWeights(module, frozen, masters, local, group, share_moments)
    return ModuleWeights(module, frozen, masters, local, share_moments)


def _is_of_pytorch(leaf: object) -> bool:
    return hasattr(leaf, "named_parameters") or is_tensor(leaf)
