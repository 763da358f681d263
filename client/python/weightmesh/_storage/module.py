"""Saves a torch.nn.Module that is not sharded as one torch.save file, and loads it safely.

files.py has the logic for atomic writes, and format.py lists the contents. This module adds what is
specific to PyTorch: streaming tensors from the GPU, reading the header without loading tensors, and
unpickling without running code.

A checkpoint is a dict of *entries*, such as "step" and "model". The methods of ModuleFile implement
the abstract ones of ZipCheckpoint.

A save calls `_to_store`, `_completed` and `_dump`. A load calls `_peek`, `_parse` and `_assign`.
Contents adds and checks the metadata that a plain state_dict lacks, such as the checksums of frozen
weights that the file leaves out.
"""

from __future__ import annotations

import collections
import io
import pickle
import threading
import zipfile
from typing import IO, Any
from collections.abc import Hashable, Mapping

import torch

from .._model.entries import with_versions
from .._values.values import tensors_in
from . import torch_writer
from .contents import Contents
from .divergence import check_after_read
from .entries import Checkpoint, damaged, foreign
from .files import ZipCheckpoint
from .locations import Location

_safe_globals_lock = threading.Lock()  # PyTorch has one list for the process


class ModuleFile(ZipCheckpoint):
    """The checkpoint of a module that is not sharded."""

    _uses_torch = True

    def __init__(self, module: torch.nn.Module) -> None:
        self._module, self._contents = module, Contents(module)
        super().__init__(self._contents.own, self._contents.trained)

    def _to_store(self, rest: Checkpoint) -> tuple[Mapping[str, Any], Checkpoint]:
        return self._contents.to_store(rest)

    def _assign(self, path: Location, weights: dict[str, Any], rest: Checkpoint) -> None:
        self._contents.check(path, weights, rest)
        check_after_read(path, weights, self._trained)
        self._contents.load(path, weights, rest)

    def _completed(self, entries: dict[str, Any]) -> dict[str, Any]:
        # Adds the state_dict's `_metadata`, without which some layers expect old keys.
        return {**entries, "model": with_versions(entries["model"], self._module)}

    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None:
        torch_writer.save(entries, file.write)

    @staticmethod
    def _peek(path: Location, archive: zipfile.ZipFile) -> Any:
        """Reads the plain entries from the pickle within a torch.save file, without its tensors."""
        names = {name.partition("/")[2]: name for name in archive.namelist()}
        if "data.pkl" not in names or "constants.pkl" in names:  # the second is TorchScript's
            raise foreign(path, "torch.save has not written it")
        try:
            return _OutlineUnpickler(io.BytesIO(archive.read(names["data.pkl"]))).load()
        except (pickle.UnpicklingError, AttributeError, TypeError) as error:
            raise foreign(path, "it holds objects that are not data") from error
        except MemoryError:  # no tensor is read here
            raise damaged(path, "one of its values claims a size that it cannot have") from None

    def _parse(self, path: Location, file: IO[bytes]) -> Any:
        try:
            return _load(file, self._weights)
        except pickle.UnpicklingError as error:
            raise foreign(path, "it holds objects that could run code") from error


def find_unreadable(values: Mapping[str, object], own: object = ()) -> set[str]:
    """Returns the names of the values whose tensors could be saved, but not loaded safely.

    It does a trial save and load of the smallest tensor of each unusual type. `own` is the model's
    state_dict, whose tensor subclasses are allowed.
    """
    kinds: dict[Hashable, list[tuple[str, torch.Tensor]]] = {}
    for name, value in values.items():
        for tensor in (each.detach() for each in tensors_in(value)):
            kind = type(tensor), tensor.layout, tensor.is_quantized
            if kind != (torch.Tensor, torch.strided, False) and not hasattr(tensor, "placements"):
                kinds.setdefault(kind, []).append((name, tensor))
    unreadable: set[str] = set()
    for found in kinds.values():
        try:
            file = io.BytesIO()
            torch.save(min((tensor for _, tensor in found), key=torch.numel).cpu(), file)
            file.seek(0)
            _load(file, own)
        except Exception:  # a subclass may raise anything
            unreadable.update(name for name, _ in found)
    return unreadable


def _load(file: IO[bytes], own: object) -> Any:
    """torch.load that allows only plain tensors, and the Tensor subclasses found in `own`."""
    kinds = {type(tensor) for tensor in tensors_in(own)} - {torch.Tensor}
    with _safe_globals_lock:
        added: Any = list(kinds.difference(torch.serialization.get_safe_globals()))
        with torch.serialization.safe_globals(added):
            return torch.load(file, map_location="cpu", weights_only=True)


class _Placeholder:
    """Stands in for any object that _OutlineUnpickler does not construct."""

    def __init__(self, *unused: object) -> None:
        pass

    def __setstate__(self, unused: object) -> None:
        pass


class _OutlineUnpickler(pickle.Unpickler):
    """Reads the header of a torch.save file. It imports nothing, and skips all tensors."""

    def find_class(self, module: str, name: str) -> object:
        is_dictionary = (module, name) == ("collections", "OrderedDict")
        return collections.OrderedDict if is_dictionary else _Placeholder

    def persistent_load(self, unused: object) -> None:
        return None
