"""InPlaceWrapper: lets the hooks treat `fully_shard` and `replicate` like DistributedDataParallel.

Those two make a module data-parallel in place, without wrapping it. This class offers the few
attributes of DDP's wrapper that the rest of the package reads.
"""

from __future__ import annotations

import weakref
from typing import Iterator, Union

import torch
from torch.nn.parallel import DistributedDataParallel

from .._state.values import local_part


class InPlaceWrapper:
    """`parameters` are those whose gradients PyTorch averages.

    FSDP2 replaces them in the module while they are gathered, so only this list always has the
    shards.
    """

    broadcast_buffers = False

    def __init__(self, module: torch.nn.Module, parameters: list[torch.Tensor]) -> None:
        self.module, self._parameters = module, parameters
        self.require_backward_grad_sync = True
        # One gradient and its version counters, as the last backward pass has left them.
        self._mark: tuple[torch.Tensor, weakref.ref[torch.Tensor], int] | None = None

    def modules(self) -> Iterator[torch.nn.Module]:
        return self.module.modules()

    def parameters(self) -> list[torch.Tensor]:
        return self._parameters

    def will_sync_module_buffers(self) -> bool:
        return False

    def mark_gradients(self) -> None:
        """Remembers one gradient after a backward pass, for `is_accumulating`."""
        found = ((x, x.grad) for x in self._parameters if x.grad is not None)
        self._mark = next(((x, weakref.ref(grad), _version(grad)) for x, grad in found), None)

    def is_accumulating(self) -> bool:
        """Whether the script has neither cleared nor clipped its gradients since they were marked.
        Such scripts accumulate without no_sync, which would keep unsharded gradients."""
        if self._mark is None:
            return False
        parameter, marked, version = self._mark
        gradient = parameter.grad
        return gradient is not None and gradient is marked() and _version(gradient) == version


Wrapper = Union[DistributedDataParallel, InPlaceWrapper]


def _version(gradient: torch.Tensor) -> int:
    return int(gradient._version + local_part(gradient)._version)
