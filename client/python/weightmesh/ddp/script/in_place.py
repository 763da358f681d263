"""InPlaceWrapper: lets the hooks treat `fully_shard` and `replicate` like DistributedDataParallel.

The hooks of `weightmesh run --ddp` identify each model by its DDP wrapper. Those two functions make
a module data-parallel in place, without wrapping it. So this class stands in, with the few
attributes of DDP's wrapper that the hooks read. It also detects gradient accumulation, so that
several passes can be counted as one training step.
"""

from __future__ import annotations

import weakref
from typing import Union
from collections.abc import Iterator

import torch
from torch.nn.parallel import DistributedDataParallel

from ..._values.values import local_part


class InPlaceWrapper:
    """Represents `module`. `parameters` are those whose gradients PyTorch averages.

    FSDP2 replaces them in the module while they are gathered, so only this list always has the
    shards.
    """

    broadcast_buffers = False

    def __init__(self, module: torch.nn.Module, parameters: list[torch.Tensor]) -> None:
        self.module, self._parameters = module, parameters
        self.require_backward_grad_sync = True
        # One parameter, its gradient and that gradient's version, as the last backward pass left
        # them.
        self._last_gradient: tuple[torch.Tensor, weakref.ref[torch.Tensor], int] | None = None

    def modules(self) -> Iterator[torch.nn.Module]:
        return self.module.modules()

    def parameters(self) -> list[torch.Tensor]:
        return self._parameters

    def will_sync_module_buffers(self) -> bool:
        return False

    def mark_gradients(self) -> None:
        """Remembers one gradient after a backward pass, for `is_accumulating`."""
        found = ((x, x.grad) for x in self._parameters if x.grad is not None)
        self._last_gradient = next(
            ((x, weakref.ref(grad), _version(grad)) for x, grad in found), None
        )

    def is_accumulating(self) -> bool:
        """Whether the script has neither cleared nor clipped its gradients since `mark_gradients`.

        This is the only sign of accumulation, because scripts avoid no_sync under FSDP2: it would
        keep unsharded gradients in memory.
        """
        if self._last_gradient is None:
            return False
        parameter, marked, version = self._last_gradient
        gradient = parameter.grad
        return gradient is not None and gradient is marked() and _version(gradient) == version


Wrapper = Union[DistributedDataParallel, InPlaceWrapper]


def _version(gradient: torch.Tensor) -> int:
    """A number that grows with each in-place change of a DTensor or of its local shard."""
    return int(gradient._version + local_part(gradient)._version)
