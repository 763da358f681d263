"""Remembers the module as the script built it, which is the state that a resume starts from.

The code that writes a Mesh's checkpoints uses this for two purposes. Frozen parameters that still
have their initial values, the *base*, can be left out of a checkpoint, as for LoRA. And *entries*
of the state_dict that a resume could not restore are reported when the first checkpoint is written,
not hours later when it is needed.

A *replica* is one copy of the model. It has one process, or several ranks under DDP or FSDP2.

`note_resume` follows the load of a checkpoint. Before each write comes `without_base` or
`warn_if_mostly_base`, as the user's `frozen` option says, and then `log_unrestorable_entries`.
"""

from __future__ import annotations

import logging
import weakref
from typing import TYPE_CHECKING, Any, Callable
from collections.abc import Iterator, Mapping

from .._model.entries import added_names, buffers_of, members, memory_of
from .._model.protocol import ModelWeights
from .._model.sharded_module import sharded_parts
from .._model.unmixed import list_names
from .._storage.contents import has_own_loader, whole_checksum
from .._storage.entries import MODEL
from .._storage.module import find_unreadable
from .._values.objects import CodeRestorer, Split
from .._values.packing import checksum
from .._values.values import tensors_in

if TYPE_CHECKING:
    import torch

_log = logging.getLogger("weightmesh")

# A smaller base is not worth a line in the log.
_REPORTED_BASE_BYTES_MIN = 10_000_000
# For each layer, the checksums of its entries when a Mesh first saw it, or None for trained
# entries. What an earlier Mesh of this process has trained or replaced must not count as the base
# of a later one.
_first_seen: weakref.WeakKeyDictionary[torch.nn.Module, dict[str, str | None]] = (
    weakref.WeakKeyDictionary()
)


class InitialModel:
    """The names and checksums of a module's initial state_dict.

    Create it before the Mesh changes the module. Under FSDP2 all ranks call each method. In a DDP
    group rank 0 may call them alone, unless it passes `union`.
    """

    def __init__(self, weights: ModelWeights) -> None:
        self._module, self._ranks = weights.model, weights.ranks
        # The holders are the ranks with a copy of the same weights: all under DDP, one under FSDP2.
        self._writes = weights.holders.rank == 0
        self._is_group = weights.holders.count > 1
        self._reported: set[str] = set()  # the entries that have had their error
        self._has_checked_base_size = False
        own = self._entries()
        self._names = set(own)
        self._buffers = set(buffers_of(self._module))
        self._restorer = CodeRestorer(own, keeps_tensors=True)  # knows the initial functions
        # The initial checksums of the entries that load_state_dict would ignore.
        self._ignored_by_load = self._find_ignored_by_load(own)
        self._base: dict[str, str | None] = {}  # by entry: the checksum of this rank's shard
        has_frozen = not all(value.requires_grad for value in self._module.parameters())
        # A parameter with optimizer state has been trained, even if it is frozen now.
        stepped = weights.optimizers.stepped() if has_frozen else ()
        for name, part, key, value in _entries_of_parameters(self._module, own):
            seen = _first_seen.setdefault(part, {})
            is_trained = value.requires_grad or value.grad is not None or id(value) in stepped
            if is_trained:
                seen[key] = None
            elif key not in seen:
                # Only the rank that writes ever compares checksums, so the others compute none.
                seen[key] = checksum(own[name]) if self._writes else "unused"
            if seen[key] is not None:
                self._base[name] = seen[key]
        self._stored = self._names - self._base.keys()  # each checkpoint holds these

    def note_resume(self, state: Mapping[str, Any]) -> None:
        """Keeps storing what the resumed file stored, because the script may not rebuild it."""
        # A file without a "base" was written whole, and says nothing about what must be stored.
        left_out = state.get(MODEL, {}).get("base", self._names)
        self._stored |= self._names - set(left_out)

    def without_base(self, union: Callable[[set[str]], set[str]] | None) -> dict[str, Any]:
        """Returns the addition to a checkpoint's `state` that leaves the base out of the file.

        union(names) returns the union of these names over all replicas. With it, an entry is stored
        if any replica needs it, because any of them may resume from this file.
        """
        own = self._entries()
        self._store_changed_base(own)
        if union is not None:
            self._stored = union(self._ranks.on_first(lambda: self._stored))
        base = {
            # A DTensor needs the checksum of the whole tensor, so that any sharding can resume.
            name: whole_checksum(own[name]) if hasattr(own[name], "placements") else known
            for name, known in self._base.items()
            if name not in self._stored
        }
        return {MODEL: {"base": base}}

    def warn_if_mostly_base(self, state: Mapping[str, object], is_explicit: bool) -> None:
        """Warns once if most of the checkpoint is the base. `is_explicit`: called by Mesh.save."""
        if self._has_checked_base_size:
            return
        self._has_checked_base_size = True
        own = self._entries()
        self._store_changed_base(own)
        base = _bytes([own[name] for name in self._names - self._stored])
        whole = _bytes([own, state])
        if base >= _REPORTED_BASE_BYTES_MIN and 2 * base > whole and self._ranks.rank == 0:
            _log.warning(
                "%.0f of the checkpoint's %.0f MB are frozen parameters that have not changed. "
                "%s leaves them out, and %s=True keeps them silently",
                base / 1e6,
                whole / 1e6,
                "save(path, frozen=False)" if is_explicit else "Mesh(checkpoint_frozen=False)",
                "frozen" if is_explicit else "checkpoint_frozen",
            )

    def log_unrestorable_entries(self, state: Mapping[str, Any]) -> None:
        """Logs once for each entry that a resume would not restore. It changes nothing."""
        own = self._entries()
        left_out = state.get(MODEL, {}).get("base", ())
        if self._ranks.rank > 0:
            return
        stored = {name: value for name, value in own.items() if name not in left_out}
        ignored = self._find_ignored_by_load(own)
        unreadable = find_unreadable(stored, own)  # the tensors that a safe torch.load would refuse
        gained_or_lost = (own.keys() - self._buffers - self._names) | (self._names - own.keys())
        changed = {k for k, now in ignored.items() if now != self._ignored_by_load.get(k, now)}
        new_code = set(self._restorer.lacks(Split(own, keeps_tensors=True)))
        causes = {
            "the model has gained or lost it since the Mesh was made. Register it before that, "
            "a buffer perhaps as None": gained_or_lost,
            "it has changed, and load_state_dict does not take it. Unless it follows from other "
            "entries, make it a buffer, or read it in _load_from_state_dict": changed,
            "code is not stored, and the model lacked this when the Mesh was made. Set it before "
            "that, or store a name in its place": new_code,
            "torch.load refuses such a tensor, because it could run code. Name its classes in "
            "torch.serialization.add_safe_globals": unreadable,
        }
        for cause, names in causes.items():
            if names - self._reported:
                self._reported |= names
                listed = list_names(list(names))
                _log.error("a resume cannot restore the model's %s: %s", listed, cause)

    def _entries(self) -> dict[str, Any]:
        for part in sharded_parts(self._module):
            part.reshard()
        return dict(self._module.state_dict())

    def _store_changed_base(self, own: Mapping[str, object]) -> None:
        """Adds the entries of the base whose values have changed since the start to `_stored`."""

        def changed() -> set[str]:
            names = self._names - self._stored if self._writes else ()
            return self._stored | {x for x in names if checksum(own.get(x)) != self._base[x]}

        # Under DDP rank 0 may be here alone. Under FSDP2 a change in any shard counts.
        self._stored = changed() if self._is_group else set().union(*self._ranks.on_all(changed))

    def _find_ignored_by_load(self, own: Mapping[str, object]) -> dict[str, str | None]:
        """The checksums of computed entries, which load_state_dict would silently ignore."""
        # The entries that hooks or layers have added, beyond parameters and buffers.
        added = added_names(self._module, own)
        again = self._module.state_dict() if added else {}

        def is_computed(name: str) -> bool:
            """A computed entry has new memory in each state_dict, or none at all."""
            memory = memory_of(own[name])
            return memory is None or memory != memory_of(again.get(name))

        return {
            name: checksum(own[name])
            for name in added
            if is_computed(name) and not has_own_loader(self._module, name)
        }


def _entries_of_parameters(
    module: torch.nn.Module, own: Mapping[str, object]
) -> Iterator[tuple[str, torch.nn.Module, str, torch.Tensor]]:
    """Yields (entry name, layer, name within the layer, parameter) for the parameters' entries.

    An entry such as "weight.absmax" belongs to the parameter "weight". Wrappers rename entries, so
    an entry without a matching name is matched by its memory.
    """
    by_name = {
        prefix + leaf: (part, leaf, value)
        for prefix, part in members(module)
        for leaf, value in part._parameters.items()
        if value is not None
    }
    by_memory = {memory_of(each[2]): each for each in by_name.values() if memory_of(each[2])}
    for name in own:
        stem = name
        while stem and stem not in by_name:
            stem = stem.rpartition(".")[0]
        found = by_name[stem] if stem else by_memory.get(memory_of(own[name]))
        if found is not None:
            layer, leaf, parameter = found
            suffix = name[len(stem or name) :]  # such as ".absmax"
            yield name, layer, leaf + suffix, parameter


def _bytes(value: object) -> int:
    """The size of the tensors in a nested value. Tied tensors count once."""
    distinct = {memory_of(each) or id(each): each for each in tensors_in(value)}
    return sum(each.numel() * each.element_size() for each in distinct.values())
