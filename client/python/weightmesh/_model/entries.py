"""Inspects the *entries* of a module's state_dict, and loads them back reliably.

A resume from a checkpoint uses this, and so does a rank that copies the model of another.
load_state_dict alone is not enough. Quantized layers and hooks add entries that it does not load,
and buffers may have changed their shape since the module was built. `assign` handles those cases,
and fails instead of silently skipping an entry.

`local_part` gives this rank's shard of a DTensor. A *plain* tensor is dense, and has memory of its
own.
"""

from __future__ import annotations

import collections
import copy
from typing import Any
from collections.abc import Iterator, Mapping

import torch

from .._values.encoding import is_plain_tensor
from .._values.extra_state import EXTRA
from .._values.packing import checksum
from .._values.values import local_part
from .unmixed import list_names


class NotTaken(ValueError):
    """The module has ignored some entries, and has other values for them."""


def assign(module: torch.nn.Module, weights: Mapping[str, Any]) -> None:
    """Loads these entries into the module. If it raises NotTaken, the module is unchanged."""
    own = module.state_dict()
    # Added entries with new values may be ignored, so keep a copy of the module to undo the load.
    doubtful = _differing(added_names(module, own), own, weights)
    earlier = {name: _host_copy(value) for name, value in own.items()} if doubtful else {}
    left = _load(module, weights, doubtful)
    if left:
        _load(module, earlier, doubtful)
        raise NotTaken(
            f"the model has other values in {list_names(left)}, and its load_state_dict does not "
            "take them. Build it from the same base with the same quantization, or let the "
            "layer's _load_from_state_dict read these entries"
        )


def members(module: torch.nn.Module, prefix: str = "") -> Iterator[tuple[str, torch.nn.Module]]:
    """Yields (key prefix, submodule). Unlike named_modules, it repeats a shared submodule."""
    yield prefix, module
    for name, child in module._modules.items():
        if child is not None:
            yield from members(child, f"{prefix}{name}.")


def added_names(module: torch.nn.Module, entries: Mapping[str, object]) -> list[str]:
    """The entries that hooks or layers have added, and that PyTorch itself does not load."""
    known = set()
    for prefix, part in members(module):
        takes_extra = type(part).set_extra_state is not torch.nn.Module.set_extra_state
        # EXTRA is "_extra_state", the entry of get_extra_state.
        leaves = [*part._parameters, *part._buffers, *([EXTRA] if takes_extra else [])]
        known |= {prefix + leaf for leaf in leaves}
    known_memory = {memory_of(x) for x in (*module.parameters(), *module.buffers())} - {None}
    return [
        name
        for name, value in entries.items()
        # An entry under another name that shares a parameter's memory is loaded with it.
        if name not in known and memory_of(value) not in known_memory
    ]


def hidden_parameters(
    module: torch.nn.Module, entries: Mapping[str, object]
) -> dict[str, torch.Tensor]:
    """The trained parameters that are missing from the state_dict `entries`, under any name."""
    shown = set(map(memory_of, entries.values())) - {None}
    return {
        name: value
        for name, value in module.named_parameters()
        if value.requires_grad and name not in entries and memory_of(value) not in shown
    }


def buffers_of(module: torch.nn.Module) -> dict[str, tuple[Any, str]]:
    """Maps each persistent buffer's key to its submodule and attribute, even if it is None."""
    return {
        prefix + leaf: (part, leaf)
        for prefix, part in members(module)
        for leaf in part._buffers.keys() - part._non_persistent_buffers_set
    }


def memory_of(value: object) -> tuple[torch.device, int, int] | None:
    """A key that is equal for tensors with the same memory. None for values without memory."""
    part = local_part(value)
    if not torch.is_tensor(part) or not is_plain_tensor(part) or not part.numel():
        return None
    return part.device, part.data_ptr(), part.numel()


def with_versions(weights: Mapping[str, object], module: torch.nn.Module) -> Mapping[str, object]:
    """Adds the state_dict's `_metadata`. Without their versions, some layers expect old keys."""
    result = collections.OrderedDict(weights)
    vars(result)["_metadata"] = getattr(module.state_dict(), "_metadata", None)
    return result


def _load(module: torch.nn.Module, weights: Mapping[str, Any], doubtful: list[str]) -> list[str]:
    """Loads `weights`, and returns those of the `doubtful` entries that still differ afterwards."""
    # First give each buffer the shape of its saved value.
    for name, (part, leaf) in buffers_of(module).items():
        own, value = part._buffers[leaf], weights.get(name)
        if isinstance(value, torch.Tensor) and own is None:
            device = next(part.parameters(), next(module.parameters(), value)).device
            part._buffers[leaf] = torch.empty_like(value, device=device)
        elif isinstance(value, torch.Tensor) and own.shape != value.shape:
            own.data = own.new_empty(value.shape)
    result = module.load_state_dict(with_versions(weights, module), False)  # not strict
    own, parameters = module.state_dict(), dict(module.named_parameters())
    refused = set(getattr(result, "unexpected_keys", doubtful))
    # Older PyTorch silently skips an entry such as "weight.absmax".
    refused |= {name for name in doubtful if name.rpartition(".")[0] in parameters}
    # Most refused entries are views of the layer's memory, so they can be written directly.
    for name in refused & own.keys() & weights.keys():
        if memory_of(own[name]) and own[name].shape == getattr(weights[name], "shape", None):
            own[name].detach().copy_(weights[name])
    return _differing([name for name in doubtful if name in refused], module.state_dict(), weights)


def _differing(
    names: list[str], own: Mapping[str, object], saved: Mapping[str, object]
) -> list[str]:
    return [x for x in names if x in saved and checksum(own.get(x)) != checksum(saved[x])]


def _host_copy(value: object) -> object:
    return value.detach().to("cpu", copy=True) if torch.is_tensor(value) else copy.copy(value)
