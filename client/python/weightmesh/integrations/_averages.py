"""Handles Trainer callbacks that keep a second copy of the weights, as for SWA and EMA.

Several Trainers, the *replicas*, train one model, and each one's Mesh syncs that model with the
others. Such a copy lies outside the model, so it would not be synced, and each replica would
evaluate and save a different one. Lightning's own averaging callbacks are supported through
`Average`. Any other callback with a copy gets a warning.
"""

from __future__ import annotations

import itertools
import logging
from typing import Any
from collections.abc import Iterable, Iterator, Mapping, Sequence

import torch

from .._model.unmixed import matches
from .._model.unsynced_changes import ChangingState

_log = logging.getLogger("weightmesh")

# The private counters of Lightning's callbacks that belong with the averaged weights.
_COUNTS = "_latest_update_step", "_latest_update_epoch", "_init_n_averaged"
# Limits for the search for tensors in a callback. The depth reaches a list in an object that the
# callback holds. The item limit keeps a huge container from slowing the search down.
_DEPTH_MAX = 3
_ITEMS_MAX = 10_000  # per list or dict


class Average(ChangingState):
    """Exposes the weights of a WeightAveraging or StochasticWeightAveraging callback to Mesh.

    It is added to the model as a module whose extra state is those weights. So a replica that joins
    receives them, and a global average gives all replicas the same ones. `local` is the argument of
    Mesh: patterns for the names of tensors that each replica keeps to itself.
    """

    def __init__(self, callback: Any, local: Sequence[str]) -> None:
        super().__init__()
        self._callback = callback
        # An AveragedModel has the original names behind "module.".
        self._local = [prefix + pattern for pattern in local for prefix in ("", "module.")]

    @staticmethod
    def fits(callback: object) -> bool:
        """Whether this is one of the two supported callbacks."""
        average = getattr(callback, "_average_model", None)
        return isinstance(average, torch.nn.Module) and hasattr(callback, "_latest_update_epoch")

    def get_extra_state(self) -> dict[str, object]:
        callback = self._callback
        counts = {name: getattr(callback, name) for name in _COUNTS if hasattr(callback, name)}
        if getattr(callback, "n_averaged", None) is not None:
            counts["_init_n_averaged"] = int(callback.n_averaged)
        return {"counts": counts, "tensors": self._tensors()}

    @torch.no_grad()
    def set_extra_state(self, state: Any) -> None:
        callback = self._callback
        for name, tensor in self._tensors().items():
            tensor.copy_(state["tensors"][name])
        for name in state["counts"].keys() & _COUNTS:
            setattr(callback, name, state["counts"][name])
        if getattr(callback, "n_averaged", None) is not None:
            callback.n_averaged.fill_(callback._init_n_averaged)

    def _tensors(self) -> dict[str, torch.Tensor]:
        """Leaves out 8-bit tensors, because extra state that contains bytes is never sent."""
        average = self._callback._average_model
        named = itertools.chain(average.named_parameters(), average.named_buffers())
        return {
            name: tensor.detach()
            for name, tensor in named
            if tensor.element_size() > 1 and not matches(name, self._local)
        }


def warn_of_copies(callbacks: Iterable[object], model: torch.nn.Module) -> list[object]:
    """Warns about each callback that holds a copy of the trained weights. Returns the others.

    A callback counts if it has tensors that are shaped like more than half of the parameters.
    """
    own = {each.data_ptr() for each in model.parameters()}
    trained = [each for each in model.parameters() if each.requires_grad]
    shapes = {each.shape for each in trained}
    without_copy = []
    for callback in callbacks:
        found = [each for each in _tensors_in(callback, _DEPTH_MAX) if each.shape in shapes]
        copies = {each.data_ptr() for each in found} - own
        if len(copies) <= len(trained) // 2:
            without_copy.append(callback)
            continue
        _log.warning(
            "the callback %s keeps a copy of the weights, which the mesh leaves alone. If that is "
            "an average, each replica evaluates and saves another one. Keep it in a submodule of "
            "the model, without gradients: a consensus then gives all replicas the same",
            type(callback).__name__,
        )
    return without_copy


def _tensors_in(value: object, depth: int) -> Iterator[torch.Tensor]:
    """Yields the dense tensors within `depth` levels of containers and attributes."""
    if isinstance(value, torch.Tensor):
        if value.layout == torch.strided:
            yield value
    elif isinstance(value, torch.nn.Module):
        yield from _tensors_in([*value.parameters(), *value.buffers()], 1)
    elif depth and not _is_trainer(value):
        if not isinstance(value, (Mapping, list, tuple)):
            value = getattr(value, "__dict__", ())
        items = value.values() if isinstance(value, Mapping) else value
        for item in itertools.islice(items, _ITEMS_MAX):
            yield from _tensors_in(item, depth - 1)


def _is_trainer(value: object) -> bool:
    """A callback may refer to its Trainer, whose teacher or reference model is not its own copy."""
    return any(each.__name__ == "Trainer" for each in type(value).__mro__)
