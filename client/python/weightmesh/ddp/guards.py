"""Guards: refuses what cannot be right when the machines have different weights."""

from __future__ import annotations

from typing import Any, Callable, NoReturn

import torch

from .models import Models, parameters_of
from .passes import Passes
from .words import PORT_ADVICE, refuse

_WRAP = "Wrap the model in DistributedDataParallel, and let that average the gradients"
# A smaller tensor may have the size of a model by chance.
_FLAT_GRADIENT_MIN = 16


def refuse_sharding(what: str) -> NoReturn:
    refuse(
        f"it shards the model or the optimizer with {what}, and each machine needs a whole copy",
        "Use DistributedDataParallel with a plain optimizer, or keep FSDP2 within each machine "
        f"and {PORT_ADVICE}",
    )


def check_model(module: torch.nn.Module, spans_machines: Callable[[Any], bool]) -> None:
    for each in module.modules():
        if isinstance(each, torch.nn.SyncBatchNorm) and spans_machines(each.process_group):
            refuse(
                "SyncBatchNorm would cross the link twice in each layer",
                "Use plain BatchNorm, or give it a process group of one machine's ranks",
            )


class Guards:
    def __init__(self, models: Models, passes: Passes) -> None:
        self._models, self._passes = models, passes

    def check_update(self, optimizer: Any) -> None:
        """A script may step an optimizer without gradients, to set up its state."""
        if self._passes.step or all(each.grad is None for each in parameters_of(optimizer)):
            return
        if not self._models:
            refuse(
                "it trains without DistributedDataParallel, as with gradients that are reduced by "
                "hand, ZeRO or FSDP",
                f"{_WRAP}, or {PORT_ADVICE}",
            )
        if self._models.is_trained_by(optimizer):
            refuse(
                "it updates the weights, but DistributedDataParallel has averaged no gradients",
                "Call the wrapper and then backward(), with a step's last pass outside no_sync",
            )

    def check_reduced(self, tensor: torch.Tensor) -> None:
        groups = list(map(parameters_of, self._models.all_optimizers()))
        for parameters in groups or [self._models.trained()]:
            gradients = [each.grad for each in parameters if each.grad is not None]
            is_one = not tensor.is_sparse and any(
                not each.is_sparse and each.data_ptr() == tensor.data_ptr() for each in gradients
            )
            is_flat = tensor.numel() >= _FLAT_GRADIENT_MIN and tensor.is_floating_point()
            if is_one or (is_flat and tensor.shape == (sum(map(torch.numel, gradients)),)):
                refuse("it reduces gradients by hand across machines", _WRAP)

    def check_gathered(self, tensor: torch.Tensor) -> None:
        has_rows = tensor.is_floating_point() and tensor.dim() > 1 and tensor.shape[-1] > 1
        wrappers = self._models.wrappers()
        if has_rows and any(x.module.training and id(x) in self._passes.open for x in wrappers):
            refuse(
                "it gathers features within a step, and other machines have other weights",
                "Gather in a group of one machine's ranks, or after the backward pass",
            )
