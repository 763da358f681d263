"""Warns about values that training changes but Mesh does not sync, so that replicas diverge.

A Mesh averages only trained parameters and running statistics with the other replicas. The other
entries of the state_dict are *unmixed*. There are two cases for a warning: an unmixed buffer or a
frozen parameter changes, or an optimizer trains tensors that belong to no Mesh. Both are found by
comparing hashes of sampled values, because a write through `.data` or NumPy leaves no other trace.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import logging
import weakref
from typing import Any
from collections.abc import Iterable, Mapping

import torch

from .._base.advice import ABOUT_MESH_CALLS
from .._values.encoding import is_plain_tensor
from .._values.packing import fingerprint
from .._values.values import local_part
from .unmixed import list_names

_log = logging.getLogger("weightmesh")

# How many elements are sampled per tensor. Training changes most elements of a parameter, but
# perhaps only one row of a buffer.
_PARAMETER_SAMPLES, _BUFFER_SAMPLES = 2**12, 2**20
# The modules of all meshes of the process, by id.
_modules: weakref.WeakValueDictionary[int, torch.nn.Module] = weakref.WeakValueDictionary()


class ChangingState(torch.nn.Module):
    """The base class for our own modules whose extra state may change without a warning."""


class UnsyncedChanges:
    """The checks for one module. Each finding is logged once."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = _modules[id(module)] = module
        self._unmixed: dict[str, int] = {}  # a fingerprint for each unsynced entry, by name
        self._unknown: dict[int, int] = {}  # the same by id, of parameters that are in no mesh
        # The entries that need no warning, or have had one.
        self._reported = {
            f"{path}._extra_state"
            for path, each in module.named_modules()
            if isinstance(each, ChangingState)
        }
        self._has_reported_unknown = False

    def note(self, unmixed: Mapping[str, Any]) -> None:
        """Records the present values of the unsynced entries, as after Mesh has set them."""
        frozen = dict(self._module.named_parameters())
        self._unmixed = {
            name: fingerprint(value, _PARAMETER_SAMPLES if name in frozen else _BUFFER_SAMPLES)
            for name, value in unmixed.items()
            if name not in self._reported and not name.endswith("num_batches_tracked")
        }

    def check_model(self, unmixed: Mapping[str, Any]) -> None:
        """Warns about the unsynced entries that have changed since the last call or `note`."""
        before = self._unmixed
        self.note(unmixed)
        changed = [name for name, now in self._unmixed.items() if now != before.get(name)]
        self._reported.update(changed)
        if changed:
            _log.warning(
                "the training changes %s, which is not mixed: a consensus gives all replicas that "
                "of one. Call a running statistic running_mean or running_var. For a parameter "
                "without a gradient pass frozen=True. Name in `local` what each replica is to keep",
                list_names(changed),
                extra=ABOUT_MESH_CALLS,
            )

    def check_optimizers(self, trained: Iterable[torch.Tensor]) -> None:
        """Warns if one of `trained`, the parameters of all optimizers, changes outside any Mesh.

        A tensor that does not change is fine, because its optimizer may be out of use.
        """
        modules = [reference() for reference in _modules.valuerefs()]
        known = {id(value) for each in modules if each is not None for value in each.parameters()}
        found = {id(x): x for x in trained if id(x) not in known and is_plain_tensor(local_part(x))}
        before = self._unknown
        self._unknown = {k: fingerprint(x, _PARAMETER_SAMPLES) for k, x in found.items()}
        changed = [found[k] for k, now in self._unknown.items() if now != before.get(k, now)]
        if changed and not self._has_reported_unknown:
            self._has_reported_unknown = True
            _log.warning(
                "an optimizer trains tensors that are in no Mesh (%d, the first of shape %s), so "
                "they are neither mixed nor saved. Give Mesh all modules and trained tensors, as a "
                "list or a dict. If they are float32 copies of the model, give it master_weights",
                len(changed),
                tuple(changed[0].shape),
                extra=ABOUT_MESH_CALLS,
            )
