"""Saves and loads the state_dict of a PyTorch module, for both checkpoint files and folders.

A plain state_dict is not always enough. So a checkpoint also has metadata, a dict under the key
MODEL of its `state`, which this module writes and checks at a resume. Its entries are:

- "notes": where the state_dict had functions or classes. A Split removes those, because only pickle
  could store them, and a CodeRestorer puts this process's own ones back.
- "hidden": trained parameters that the state_dict omits.
- "base": checksums of frozen weights that the file leaves out, as for LoRA.

`rest` is always the checkpoint without its weights, and `own` the module's present state_dict.

A save calls `to_store`. A load calls `check`, and then `load`.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Mapping

import torch

from .._model.entries import NotTaken, added_names, assign, buffers_of, hidden_parameters
from .._model.unmixed import list_names
from .._values.objects import CodeRestorer, Split
from .._values.packing import checksum
from .entries import MODEL, Checkpoint, FatalCheckpoint, UnfitCheckpoint, check_model
from .locations import Location


class Contents:
    """The module's side of one save or load. Under FSDP2 all ranks must call each method."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = module
        self.own = module.state_dict()
        self.trained = {name for name, each in module.named_parameters() if each.requires_grad}

    def to_store(self, rest: Checkpoint) -> tuple[Mapping[str, Any], Checkpoint]:
        """Returns the checkpoint's "model" entry, and `rest` with the module's metadata added."""
        metadata = dict(rest.state.get(MODEL, {}))
        for name, value in self.own.items():
            if isinstance(value, torch.ScriptObject):
                # A ScriptObject, as in a quantized LSTM, cannot be stored. Only its checksum is.
                metadata["base"] = {**metadata.get("base", {}), name: whole_checksum(value)}
        stored = {k: value for k, value in self.own.items() if k not in metadata.get("base", ())}
        split = Split(stored, keeps_tensors=True)
        more = {"notes": split.notes, "hidden": hidden_parameters(self._module, self.own)}
        metadata.update({name: value for name, value in more.items() if value})
        if metadata:
            rest = rest._replace(state={**rest.state, MODEL: metadata})
        return split.data, rest

    def check(self, path: Location, weights: Mapping[str, Any], rest: Checkpoint) -> None:
        """Raises UnfitCheckpoint unless the checkpoint fits this module.

        It compares names, shapes and the checksums of the frozen base. It does not read the values
        of `weights`, so it can run before they are loaded.
        """
        metadata = rest.state.get(MODEL, {})
        base = metadata.get("base", {})
        buffers = buffers_of(self._module)
        # Make both sides comparable. A buffer may still be None here, and the file has only
        # checksums for the base.
        own = {name: None for name in buffers if name in weights}
        own.update(Split(dict(self.own), keeps_tensors=True).data)
        own.update({name: self.own[name] for name in base if name in self.own})
        saved = {**{name: own.get(name) for name in base}, **weights}
        # Buffers, and entries that hooks have added, may have other shapes than in the file.
        added = added_names(self._module, self.own)
        check_model(path, saved, own, {*buffers, *added})
        hidden = metadata.get("hidden", {})
        parameters = dict(self._module.named_parameters())
        # Files of earlier releases have no "hidden" entry. A load hook may restore those
        # parameters.
        needed = {} if added else hidden_parameters(self._module, self.own)
        needed.update({name: parameters[name] for name in hidden if name in parameters})
        # Without such hooks, a trained parameter that the file lacks could not be restored.
        if hidden or not has_own_loader(self._module, name=None):
            check_model(path, hidden, needed)
        differing = [name for name in base if whole_checksum(self.own[name]) != base[name]]
        if differing:
            raise UnfitCheckpoint(
                f"the checkpoint {path} omits the frozen weights, and is of another base model: "
                f"this model has other values or types in its frozen {list_names(differing)}. "
                "Load the same base in the same precision before you create the Mesh; if it is "
                "random, use the same seed"
            )

    def load(self, path: Location, weights: Mapping[str, Any], rest: Checkpoint) -> None:
        """Copies the checkpoint's values into the module. Call `check` first."""
        metadata = rest.state.get(MODEL, {})
        joined = CodeRestorer(dict(self.own), keeps_tensors=True).join(
            weights, metadata.get("notes")
        )
        try:
            # `assign` is load_state_dict that also resizes buffers. It raises NotTaken, and changes
            # nothing, if the module ignores an entry whose value differs.
            assign(self._module, {**self.own, **joined})
        except NotTaken as error:
            raise FatalCheckpoint(f"the checkpoint {path} does not fit: {error}") from None
        parameters = dict(self._module.named_parameters())
        for name, value in metadata.get("hidden", {}).items():
            parameters[name].detach().copy_(value)


def whole_checksum(value: Any) -> str | None:
    """A checksum that does not depend on the sharding. For a DTensor this is a collective call."""
    if hasattr(value, "full_tensor"):
        value = value.to(value.device_mesh.device_type).full_tensor()
    return checksum(_unpacked(value))


def _unpacked(value: object) -> object:
    """Replaces ScriptObjects and quantized tensors by plain values that can be checksummed."""
    if isinstance(value, torch.ScriptObject):
        return _unpacked(value.__getstate__())
    if isinstance(value, (list, tuple)):
        return list(map(_unpacked, value))
    return value.dequantize() if torch.is_tensor(value) and value.is_quantized else value


def has_own_loader(module: torch.nn.Module, name: str | None) -> bool:
    """Whether a hook or an overridden method takes part in loading the entry `name`.

    With `name=None`, whether that is true for any entry.
    """
    default = torch.nn.Module
    if type(module).load_state_dict is not default.load_state_dict:
        return True
    for path, part in module.named_modules():
        may_hold_entry = name is None or not path or name.startswith(f"{path}.")
        overrides = type(part)._load_from_state_dict is not default._load_from_state_dict
        # In the search for any entry, PyTorch's own layers do not count.
        is_exempt = name is None and type(part).__module__.startswith("torch.nn.")
        has_own_loading = part._load_state_dict_pre_hooks or (overrides and not is_exempt)
        if may_hold_entry and has_own_loading:
            return True
    return False
