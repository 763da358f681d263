"""The type of a model's weights, as the code for checkpoints and state sees it.

A *replica* is one copy of the model, which a Mesh syncs with the other replicas. It has one
process, or several ranks under DDP or FSDP2. The subclasses of Weights (weights.py) implement this
protocol: for NumPy arrays, for a PyTorch module, for a DDP group and for the shards of FSDP2.
"""

from __future__ import annotations

import contextlib
from typing import TYPE_CHECKING, Any, Protocol

if TYPE_CHECKING:
    from .._ranks.ranks import Ranks
    from .optimizers.optimizers import Optimizers


class ModelWeights(Protocol):
    ranks: Ranks  # all processes of the replica
    holders: Ranks  # those with a copy of these same weights: all under DDP, one under FSDP2
    shard: int | None  # this rank's shard under FSDP2; None if the model is not sharded
    optimizers: Optimizers  # only of a PyTorch module

    @property
    def model(self) -> Any:
        """The unwrapped torch.nn.Module, or a dict from names to NumPy arrays."""

    def unmixed(self, with_mixed: bool = False) -> dict[str, Any]:
        """The entries of the state_dict that syncs do not average; `with_mixed`: all entries."""

    def equalize(self, has_resumed: bool) -> None:
        """Gives all `holders` the whole model of the first one."""

    def masters_follow(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds code that sets parameters, so that their float32 master weights follow."""

    def take_loads(self) -> object:
        """Returns and forgets the calls of load_state_dict since the last sync."""

    def note_buffers(self) -> None:
        """Records that Mesh, and not the training, has just changed the buffers."""

    def wait(self) -> None:
        """Blocks until the model's devices have finished their queued work."""
