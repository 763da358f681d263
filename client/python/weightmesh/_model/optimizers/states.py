"""Reads what an optimizer keeps for each parameter, such as Adam's moments."""

from __future__ import annotations

from typing import Any
from collections.abc import Mapping

import torch


def states_of(optimizer: torch.optim.Optimizer | None) -> Mapping[torch.Tensor, Any]:
    """`optimizer.state`, or nothing if the optimizer does not step with that.

    ZeroRedundancyOptimizer steps with an inner optimizer, which is observed like any other. Its own
    `state` is only what a load has left behind: outdated copies, and None for other ranks' shards.
    """
    is_sharding = hasattr(type(optimizer), "consolidate_state_dict")
    return {} if is_sharding else getattr(optimizer, "state", {})
