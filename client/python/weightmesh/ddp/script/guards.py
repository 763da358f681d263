"""Guards: refuses the scripts that would give wrong results under `weightmesh run --ddp`.

There, gradients are averaged only within each machine, and the machines sync their weights in the
background. So a script must not rely on equal weights or gradients on all machines, and must not
bypass DistributedDataParallel (DDP).

The hooks of optimizers and collectives call these checks. Each looks at one call of the script. If
it finds such a pattern, `refuse` ends the script and says what to change.

`check_optimizer` precedes each optimizer step, and `check_update` and `check_state` follow it. The
other checks of Guards precede a collective across machines.
"""

from __future__ import annotations

import sys
import traceback
import weakref
from collections.abc import Sequence

import torch
from torch.optim import Optimizer

from ..._values.values import local_part
from ..base.errors import PORT_ADVICE, refuse
from .master_copies import holds_master_copies, keeps_own_iterate
from .models import Models, parameters_of, share_memory
from .passes import Passes

_WRAP = "Wrap the model in DistributedDataParallel, and let that average the gradients"
# A tensor with fewer elements may have the size of a model, or of one of its matrices, by chance.
_WEIGHTS_MIN = 16


def is_capturing() -> bool:
    """Whether the current stream records a CUDA graph, so that nothing may wait for it."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def check_not_capturing() -> None:
    if is_capturing():
        refuse(
            "it captures DistributedDataParallel in a CUDA graph, whose replays would never sync",
            "Capture only the inner module, with torch.cuda.make_graphed_callables",
        )


def _stepping_optimizer() -> Optimizer | None:
    """The optimizer whose `step` has made the present call, unless it came through the closure."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if "closure" in frame.f_code.co_name:
            break
        owner = frame.f_locals.get("self") if frame.f_code.co_name == "step" else None
        if isinstance(owner, Optimizer):
            return owner
    return None


def _has_gradients(optimizer: Optimizer) -> bool:
    gradients = (
        local_part(each.grad) for each in parameters_of(optimizer) if each.grad is not None
    )
    return any(each.is_sparse or each.any() for each in gradients)


class Guards:
    """`models` has the script's DDP or FSDP2 modules, and `passes` follows its passes.

    `models.is_sharded` means FSDP2, and `models.optimizers()` are those that update a parameter of
    the models. `passes.open` has the forward passes that await their backward pass, by the id of
    their DDP wrapper.
    """

    def __init__(self, models: Models, passes: Passes) -> None:
        self._models, self._passes = models, passes
        self._checked_optimizers: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        self._checked_states: weakref.WeakSet[Optimizer] = weakref.WeakSet()
        # The number of optimizer updates when a collective last wrote what may be weights.
        self._updates_at_last_weight_write: int | None = None

    def check_update(self, optimizer: Optimizer) -> None:
        """Refuses an optimizer step whose gradients DDP has not averaged.

        A step with no gradients, or with zeros, is allowed: scripts use it to set up the
        optimizer's state.
        """
        # `step` counts the backward passes in which DDP has averaged gradients. After the first,
        # the script is known to use DDP.
        if self._passes.step or not _has_gradients(optimizer):
            return
        # An optimizer may step within FSDP2's first backward pass, before that pass is counted.
        if self._passes.is_in_backward and self._models.is_sharded:  # from a gradient's hook
            return
        if not self._models:
            refuse(
                "it trains without DistributedDataParallel or fully_shard, as with gradients that "
                "are reduced by hand",
                f"{_WRAP}, or {PORT_ADVICE}",
            )
        if self._models.is_trained_by(optimizer):
            refuse(
                "it updates the weights, but DistributedDataParallel has averaged no gradients",
                "Call the wrapper and then backward(), with a step's last pass outside no_sync",
            )

    def check_optimizer(self, optimizer: Optimizer) -> None:
        """Refuses an optimizer that holds master copies instead of the models' parameters."""
        if optimizer in self._checked_optimizers:
            return
        self._checked_optimizers.add(optimizer)
        if holds_master_copies(optimizer, self._models):
            refuse(
                "its optimizer updates master copies of the weights, which would undo every sync",
                "Give the optimizer the model's own parameters, and use torch.autocast",
            )

    def check_state(self, optimizer: Optimizer) -> None:
        """Refuses an optimizer of the models that computes the weights from its own state."""
        if optimizer in self._checked_states:
            return
        self._checked_states.add(optimizer)
        if keeps_own_iterate(optimizer):
            refuse(
                f"its optimizer {type(optimizer).__name__} computes the weights from its own "
                "state, which would undo every sync",
                "Use an optimizer that adds its update to the weights, such as AdamW, or MADGRAD "
                "with momentum=0",
            )

    def check_outputs(
        self, outputs: Sequence[torch.Tensor], are_parameters: bool, updates: int
    ) -> None:
        """Refuses a collective that writes updates into the trained parameters in each step.

        Some optimizers let each rank update a part of the weights, and then spread the new weights
        or their changes. Each part would learn only from the data of one machine.

        `outputs` are the tensors that the collective writes, and `are_parameters` says that they
        share memory with trained parameters. `updates` counts the optimizer updates so far.
        """
        # An output that is no parameter may still be a buffer for weights. It is taken for one if
        # an optimizer's `step` makes the call, and if it can hold one of that optimizer's matrices.
        size = max(map(torch.numel, outputs))
        may_be_weights = are_parameters or (size >= _WEIGHTS_MIN and not self._passes.open)
        optimizer = _stepping_optimizer() if may_be_weights else None
        matrices = [x.numel() for x in parameters_of(optimizer) if x.dim() > 1] if optimizer else []
        if not are_parameters and not any(size >= each for each in matrices):
            return
        # A single such collective is allowed, as for a load. Two at consecutive updates are not,
        # and neither is one from within the first optimizer step.
        is_in_each_step = self._updates_at_last_weight_write == updates - 1
        self._updates_at_last_weight_write = updates or None  # one before any update does not count
        is_in_first_update = optimizer is not None and updates == 0
        if is_in_each_step or is_in_first_update:
            refuse(
                "a collective brings the updates of other ranks into trained parameters in each "
                "step, which relies on equal gradients on all machines",
                "Let every rank update all parameters, as torch.optim.Muon does, or give the "
                "optimizer a process group of one machine's ranks",
            )

    def check_reduced(self, tensor: torch.Tensor) -> None:
        """Refuses an all-reduce of a gradient, or of all gradients in one flat tensor."""
        # The gradients of each optimizer are tested as one set, or else those of the models.
        groups = list(map(parameters_of, self._models.all_optimizers()))
        for parameters in groups or [self._models.trained()]:
            gradients = [local_part(each.grad) for each in parameters if each.grad is not None]
            is_gradient = (
                tensor.numel()
                and not tensor.is_sparse
                and any(
                    not each.is_sparse and each.data_ptr() == tensor.data_ptr()
                    for each in gradients
                )
            )
            may_be_flat = tensor.numel() >= _WEIGHTS_MIN and tensor.is_floating_point()
            flat_shape = (sum(map(torch.numel, gradients)),)
            if is_gradient or (may_be_flat and tensor.shape == flat_shape):
                refuse("it reduces gradients by hand across machines", _WRAP)

    def check_gathered(self, tensor: torch.Tensor) -> None:
        """Refuses a gather of FSDP2's shards, or of features in a step, as for contrastive loss."""
        if self._models.is_sharded and share_memory([tensor], self._models.trained()):
            refuse(
                "it gathers shards across machines, but each machine holds a whole model",
                "Use the parameter's full_tensor(), or the group of its own device_mesh",
            )
        # Features are a batch of vectors, gathered while a training pass awaits its backward pass.
        has_rows = tensor.is_floating_point() and tensor.dim() > 1 and tensor.shape[-1] > 1
        training = {model for model, forward in self._passes.open.items() if forward.is_training}
        if has_rows and any(
            x.module.training and id(x) in training for x in self._models.wrappers()
        ):
            refuse(
                "it gathers features within a step, and other machines have other weights",
                "Gather in a group of one machine's ranks, or after the backward pass",
            )
