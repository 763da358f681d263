"""The checkpoint of a torch.nn.Module: a file of torch.save. See format.py."""

from __future__ import annotations

import collections
import io
import pickle
import types
import zipfile
from pathlib import Path
from typing import IO, Any, Mapping, cast

import torch

from .entries import check_model, foreign
from .files import ZipCheckpoint

# Before this release `weights_only` could easily be made to run code, and at first it refused
# floats. A crafted file can still corrupt memory before 2.10, so a checkpoint must be trusted.
_SAFE_LOAD_FROM = (2, 6)
_TENSOR_PARTS = {
    ("collections", "OrderedDict"),
    ("torch", "Size"),
    ("torch._utils", "_rebuild_sparse_tensor"),
    ("torch._utils", "_rebuild_tensor_v2"),
    ("torch._utils", "_rebuild_tensor_v3"),
    ("torch.serialization", "_get_layout"),
    ("torch.storage", "UntypedStorage"),
}


class ModuleFile(ZipCheckpoint):
    """The checkpoint of a module that is not sharded."""

    _uses_torch = True

    def __init__(self, module: torch.nn.Module) -> None:
        super().__init__(module.state_dict())
        self._module = module

    def _assign(self, path: Path, weights: dict[str, Any]) -> None:
        check_model(path, weights, self._weights, _grown(self._module, weights))
        assign(self._module, weights)

    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None:
        entries = {**entries, "model": with_versions(entries["model"], self._module)}
        # A program can turn the checksums off for all of its files, from PyTorch 2.6 on.
        lacks_checksums = not getattr(torch.serialization, "get_crc32_options", lambda: True)()
        if lacks_checksums:
            torch.serialization.set_crc32_options(True)
        writer = _ErrorKeeper(file)
        try:
            torch.save(entries, cast(IO[bytes], writer))
        finally:
            if lacks_checksums:
                torch.serialization.set_crc32_options(False)
        if writer.error is not None:
            raise writer.error

    def _peek(self, path: Path, archive: zipfile.ZipFile) -> Any:
        names = {name.partition("/")[2]: name for name in archive.namelist()}
        if "data.pkl" not in names or "constants.pkl" in names:  # the second is TorchScript's
            raise foreign(path, "torch.save has not written it")
        try:
            return _OutlineUnpickler(io.BytesIO(archive.read(names["data.pkl"]))).load()
        except (pickle.UnpicklingError, AttributeError, TypeError) as error:
            raise foreign(path, "it holds objects that are not data") from error

    def _parse(self, path: Path, file: IO[bytes]) -> Any:
        try:
            if tuple(map(int, torch.__version__.split(".")[:2])) >= _SAFE_LOAD_FROM:
                return torch.load(file, map_location="cpu", weights_only=True)
            reader = types.ModuleType("tensors_only")
            vars(reader).update(Unpickler=_TensorUnpickler)
            # Not torch.load: that of PyTorch 1.13.0 ignores its argument pickle_module.
            with torch.serialization._open_zipfile_reader(file) as archive:
                return torch.serialization._load(archive, "cpu", reader)
        except pickle.UnpicklingError as error:
            raise foreign(path, "it holds objects that could run code") from error


def assign(module: torch.nn.Module, weights: Mapping[str, Any], strict: bool = True) -> None:
    """As load_state_dict, but buffers take the shapes that they have in `weights`."""
    for name, value in _grown(module, weights).items():
        own = module.get_buffer(name)
        own.data = own.new_empty(value.shape)
    module.load_state_dict(with_versions(weights, module), strict)


def _grown(module: torch.nn.Module, saved: Mapping[str, Any]) -> dict[str, Any]:
    """Buffers may change their size in training, as queues and observers do."""
    return {
        name: saved[name]
        for name, own in module.named_buffers()
        if isinstance(saved.get(name), torch.Tensor) and saved[name].shape != own.shape
    }


def with_versions(weights: Mapping[str, Any], module: torch.nn.Module) -> Mapping[str, Any]:
    """Adds the versions of the module's layers. Without them some layers expect old names."""
    result = collections.OrderedDict(weights)
    vars(result)["_metadata"] = getattr(module.state_dict(), "_metadata", None)
    return result


class _ErrorKeeper:
    """Hides a failed write from torch.save, which would lose the error, or abort the process."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.error: BaseException | None = None

    def write(self, data: bytes) -> int:
        try:
            if self.error is None:
                self._file.write(data)
        except (OSError, KeyboardInterrupt) as error:
            self.error = error
        return len(data)

    def flush(self) -> None:
        """The owner of the file closes it."""


class _Placeholder:
    def __init__(self, *unused: Any) -> None:
        pass


class _OutlineUnpickler(pickle.Unpickler):
    """Imports nothing. A placeholder stands for each tensor and each other object."""

    def find_class(self, module: str, name: str) -> Any:
        is_dictionary = (module, name) == ("collections", "OrderedDict")
        return collections.OrderedDict if is_dictionary else _Placeholder

    def persistent_load(self, unused: Any) -> None:
        return None


class _TensorUnpickler(pickle.Unpickler):
    """Imports only what tensors are made of."""

    def find_class(self, module: str, name: str) -> Any:
        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if not is_dtype and (module, name) not in _TENSOR_PARTS:
            raise pickle.UnpicklingError(f"{module}.{name} is no part of a tensor")
        return super().find_class(module, name)
