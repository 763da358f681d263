"""The checkpoint of a torch.nn.Module: a file of torch.save. See format.py."""

from __future__ import annotations

import collections
import contextlib
import io
import pickle
import threading
import types
import zipfile
from typing import IO, Any, Mapping, cast

import torch

from .._model.entries import with_versions
from .._state.values import tensors_in
from .cancellation import Cancelled
from .contents import Contents
from .entries import Checkpoint, foreign
from .files import ZipCheckpoint
from .locations import Location

# Before this release `weights_only` could easily be made to run code, and at first it refused
# floats. A crafted file can still corrupt memory before 2.10, so a checkpoint must be trusted.
_SAFE_LOAD_FROM = (2, 6)
_TENSOR_PARTS = {
    ("collections", "OrderedDict"),
    ("torch", "Size"),
    ("torch", "Tensor"),
    ("torch", "per_channel_affine"),
    ("torch", "per_channel_affine_float_qparams"),
    ("torch", "per_tensor_affine"),
    ("torch._tensor", "_rebuild_from_type_v2"),
    ("torch._utils", "_rebuild_qtensor"),
    ("torch._utils", "_rebuild_sparse_tensor"),
    ("torch._utils", "_rebuild_tensor_v2"),
    ("torch._utils", "_rebuild_tensor_v3"),
    ("torch.serialization", "_get_layout"),
    ("torch.storage", "UntypedStorage"),
}
_safe_globals_lock = threading.Lock()  # PyTorch has one list for the process
_dumping: set[int] = set()  # the threads that write a checkpoint
_TAG_PRIORITY = -7473  # before PyTorch's own, and unlike that of any other package


def _tag_device(_storage: Any) -> str | None:
    """torch.save fetches one tensor at a time from a GPU. Its file must open without one."""
    return "cpu" if threading.get_ident() in _dumping else None


with contextlib.suppress(TypeError):  # a reloaded module has the priority of its first import
    torch.serialization.register_package(_TAG_PRIORITY, _tag_device, lambda *_: None)


class ModuleFile(ZipCheckpoint):
    """The checkpoint of a module that is not sharded."""

    _uses_torch = True

    def __init__(self, module: torch.nn.Module) -> None:
        self._module, self._contents = module, Contents(module)
        super().__init__(self._contents.own)

    def _to_store(self, rest: Checkpoint) -> tuple[Mapping[str, Any], Checkpoint]:
        return self._contents.to_store(rest)

    def _assign(self, path: Location, weights: dict[str, Any], rest: Checkpoint) -> None:
        self._contents.check(path, weights, rest)
        self._contents.load(path, weights, rest)

    def _completed(self, entries: dict[str, Any]) -> dict[str, Any]:
        return {**entries, "model": with_versions(entries["model"], self._module)}

    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None:
        _dumping.add(threading.get_ident())
        # A program can turn the checksums off for all of its files, from PyTorch 2.6 on.
        lacks_checksums = not getattr(torch.serialization, "get_crc32_options", lambda: True)()
        if lacks_checksums:
            torch.serialization.set_crc32_options(True)
        writer = _DeferredErrorWriter(file)
        try:
            torch.save(entries, cast(IO[bytes], writer))
        finally:
            _dumping.discard(threading.get_ident())
            if lacks_checksums and not _dumping:
                torch.serialization.set_crc32_options(False)
        if writer.error is not None:
            raise writer.error

    @staticmethod
    def _peek(path: Location, archive: zipfile.ZipFile) -> Any:
        names = {name.partition("/")[2]: name for name in archive.namelist()}
        if "data.pkl" not in names or "constants.pkl" in names:  # the second is TorchScript's
            raise foreign(path, "torch.save has not written it")
        try:
            return _OutlineUnpickler(io.BytesIO(archive.read(names["data.pkl"]))).load()
        except (pickle.UnpicklingError, AttributeError, TypeError) as error:
            raise foreign(path, "it holds objects that are not data") from error

    def _parse(self, path: Location, file: IO[bytes]) -> Any:
        try:
            return _load(file, self._weights)
        except pickle.UnpicklingError as error:
            raise foreign(path, "it holds objects that could run code") from error


def find_unreadable(values: Mapping[str, Any], own: Any = ()) -> set[str]:
    """The names of values with tensors that a resume would refuse. It tries the smallest tensor of
    each unusual kind, in host memory. `own` is the model's state_dict."""
    kinds: dict[Any, list[tuple[str, Any]]] = {}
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


def _load(file: IO[bytes], own: Any) -> Any:
    """Imports only the parts of tensors, and the subclasses of Tensor that `own` has."""
    kinds = {type(tensor) for tensor in tensors_in(own)} - {torch.Tensor}
    if tuple(map(int, torch.__version__.split(".")[:2])) >= _SAFE_LOAD_FROM:
        with _safe_globals_lock:
            added: Any = list(kinds.difference(torch.serialization.get_safe_globals()))
            with torch.serialization.safe_globals(added):
                return torch.load(file, map_location="cpu", weights_only=True)

    class Unpickler(_TensorUnpickler):
        allowed = _TENSOR_PARTS | {(kind.__module__, kind.__qualname__) for kind in kinds}

    reader = types.ModuleType("tensors_only")
    vars(reader).update(Unpickler=Unpickler)
    # Not torch.load: that of PyTorch 1.13.0 ignores its argument pickle_module.
    with torch.serialization._open_zipfile_reader(file) as archive:
        return torch.serialization._load(archive, "cpu", reader)


class _DeferredErrorWriter:
    """Hides a failed write from torch.save, which would lose the error, or abort the process."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        self.error: BaseException | None = None

    def write(self, data: bytes) -> int:
        try:
            if self.error is None:
                self._file.write(data)
        except (OSError, MemoryError, KeyboardInterrupt, Cancelled) as error:
            self.error = error
        return len(data)

    def flush(self) -> None:
        """The owner of the file closes it."""


class _Placeholder:
    def __init__(self, *unused: Any) -> None:
        pass

    def __setstate__(self, unused: Any) -> None:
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

    allowed = _TENSOR_PARTS

    def find_class(self, module: str, name: str) -> Any:
        is_dtype = module == "torch" and isinstance(vars(torch).get(name), torch.dtype)
        if not is_dtype and (module, name) not in self.allowed:
            raise pickle.UnpicklingError(f"{module}.{name} is no part of a tensor")
        found = super().find_class(module, name)
        if name == "_rebuild_from_type_v2":  # PyTorch 1.13 fails on the empty state of Python 3.11
            return lambda make, kind, arguments, state: found(make, kind, arguments, state or {})
        return found
