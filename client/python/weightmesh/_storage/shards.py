"""Saves a module under FSDP2 as a folder, to which each rank writes its own shards.

torch.distributed.checkpoint stores the tensors. A manifest, weightmesh.json, holds a checksum of
each file and the *outline*: all other values as JSON, with a description in place of each tensor.
The folder is written as a temporary *draft*, and committed atomically. A write is *superseded*, and
skipped, if another replica has just written a later version to the same path.

`ranks.on_all(f)` runs f on all ranks, and `ranks.on_first(f)` on rank 0. Both give all ranks the
result or the error, so no rank hangs if another fails. `rest` is a checkpoint without its weights.

A save calls `prepare`, and then the function that it returns. Its ReplacePolicy gives the rules for
the commit: only a folder written after `since` can supersede ours, and `is_allowed` is the last
check. The *entries* are the checkpoint's top-level values, such as "model" and "state". Contents
adds and checks the metadata that a plain state_dict lacks.
"""

from __future__ import annotations

import contextlib
import dataclasses
import functools
import json
import os
import pickle
import zlib
from pathlib import Path
from typing import Any, cast
from collections.abc import Iterator

import torch
from torch.distributed import tensor as dtensor
from torch.distributed.checkpoint.api import CheckpointException
from torch.distributed.checkpoint.default_planner import DefaultSavePlanner
from torch.distributed.checkpoint.filesystem import FileSystemReader, FileSystemWriter
from torch.distributed.checkpoint.metadata import Metadata, TensorProperties, TensorStorageMetadata
from torch.distributed.checkpoint.state_dict_loader import load
from torch.distributed.checkpoint.state_dict_saver import save

from .._base.model_version import ModelVersion
from .._model.sharded_module import sharded_parts
from .._ranks.process_group import ProcessGroupRanks
from .._values.encoding import decode, to_outline
from .._values.values import torch_dtype
from .capture import Capture, Capturer
from .contents import Contents
from .divergence import check_after_read, check_before_write
from .draft import Draft, find_folder
from .entries import (
    HEADER,
    Checkpoint,
    FatalCheckpoint,
    Header,
    ReplacePolicy,
    UnfitCheckpoint,
    Write,
    damaged,
    foreign,
    make_entries,
    parsing,
    read_header,
    restore_entries,
    whole_header,
)
from .privacy import permissions_for, permissions_of_shards

_MANIFEST = "weightmesh.json"
_METADATA = ".metadata"  # written by torch.distributed.checkpoint
_READ_BYTES = 1 << 22  # the chunk size for checksums
# Another replica may replace the folder while this one reads it.
_READ_ATTEMPTS_MAX = 5
# Before this release torch.distributed.checkpoint takes the world's rank 0 for the group's.
_SUBGROUPS_FROM = (2, 7)


class ShardFolder:
    """Saves and loads a sharded module. Every method but `header` is a collective call.

    All ranks return the same result, or all raise the same error.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        for part in sharded_parts(module):  # a forward pass may have left gathered parameters
            part.reshard()
        self._contents = Contents(module)
        self._weights = self._contents.own
        shards = (value for value in self._weights.values() if isinstance(value, dtensor.DTensor))
        self._devices = next(shards).device_mesh
        self._ranks = ProcessGroupRanks(self._devices.get_group())
        self._group = self._ranks.gloo  # the ranks send each other objects
        is_too_old = tuple(map(int, torch.__version__.split(".")[:2])) < _SUBGROUPS_FROM
        if is_too_old and torch.distributed.get_global_rank(self._group, 0) != 0:
            raise ValueError(
                f"PyTorch {torch.__version__} cannot save or load the shards of a group without "
                "rank 0: install 2.7 or later, or start a torchrun for each replica"
            )

    def prepare(self, path: Path, rest: Checkpoint, capture: Capture) -> Write:
        """Returns the write. It uses collectives, so it must run on the training thread."""
        return lambda target, policy: self._write(cast(Path, target), path, rest, policy, capture)

    def version(self, path: Path) -> ModelVersion | None:
        def read() -> ModelVersion | None:
            with contextlib.suppress(UnfitCheckpoint, OSError):
                return read_header(path, _read_manifest(path, path))
            return None

        return self._ranks.on_first(read)

    @staticmethod
    def header(path: Path) -> Header:
        """Reads the manifest. One rank may call this alone."""
        with parsing(path):
            return whole_header(path, _read_manifest(path, path), path.stat().st_mtime)

    def _write(
        self, path: Path, named: Path, rest: Checkpoint, policy: ReplacePolicy, capture: Capture
    ) -> bool:
        """Writes and commits the folder. Returns False if the write is superseded.

        `named` is the user's path, for which `path` may be a fallback.
        """
        path = Path(os.path.realpath(path.parent), path.name)
        ranks = self._ranks
        entries: dict[str, Any] = {}
        drafts: list[Draft] = []  # only rank 0 gets one
        is_superseded = functools.partial(_is_superseded, path, rest.version, policy.since)

        def begin() -> Path | None:
            """On rank 0: makes the draft folder, and returns its path. None: superseded."""
            if path.is_dir() and not (path / _MANIFEST).exists() and any(path.iterdir()):
                raise ValueError(f"the folder {path} holds other files. Name a new path")
            if is_superseded():
                return None
            permissions = functools.partial(permissions_for, path, named, is_folder=True)
            drafts.append(Draft(path, permissions, is_folder=True))
            return drafts[0].location

        def finish(files: dict[str, int]) -> bool:
            """On rank 0: writes the manifest with these checksums, and commits the draft."""
            header = {name: entries[name] for name in HEADER if name in entries}
            manifest = {**header, "files": files, "outline": to_outline(entries, _describe_tensor)}
            _write_manifest(drafts[0].location, manifest)
            if (permissions := permissions_of_shards(named)) is not None:
                for file in drafts[0].location.iterdir():
                    permissions.apply(file)
            return drafts[0].commit(lambda: policy.is_allowed(path, is_superseded()))

        weights, rest = self._contents.to_store(rest)
        # Converts the values to plain ones. It may substitute the model that all replicas share.
        capturer = Capturer(uses_torch=True, capture=capture, streams=False)
        ranks.on_all(lambda: entries.update(make_entries(weights, rest, capturer)))
        ranks.on_all(lambda: check_before_write(path, entries["model"], self._contents.trained))
        try:
            folder = ranks.on_first(begin)
            if folder is None:
                return False
            if not all(ranks.on_all(folder.is_dir)):
                raise ValueError(f"not all ranks see {path.parent}. Name a folder that they share")
            # "types" records the original types of converted values, and goes only into the
            # outline.
            stored = {name: value for name, value in entries.items() if name != "types"}
            # Only rank 0 has the global model's values of the tensors that are not sharded.
            planner = DefaultSavePlanner(dedup_save_to_lowest_rank=True)
            with _first_error():
                writer = FileSystemWriter(folder)
                save(stored, storage_writer=writer, planner=planner, process_group=self._group)
            names = ranks.on_first(lambda: [file.name for file in folder.glob("*.distcp")])
            files = self._checksums(folder, [_METADATA, *names])
            return ranks.on_first(lambda: finish(files))
        finally:
            for draft in drafts:
                draft.close()

    def read(self, path: Path) -> Checkpoint | None:
        """Loads the weights into the module, and returns the rest. None if nothing is at `path`."""
        folder = self._ranks.on_first(lambda: find_folder(path))
        for _ in range(_READ_ATTEMPTS_MAX - 1):
            try:
                return None if folder is None else self._read(path, folder)
            except UnfitCheckpoint:
                tried, folder = folder, self._ranks.on_first(lambda: find_folder(path))
                # Try again only if another replica has replaced the folder meanwhile.
                if folder == tried:
                    raise
        return None if folder is None else self._read(path, folder)

    def _read(self, path: Path, folder: Path) -> Checkpoint:
        """Verifies the checksums and the shapes first, so that a bad folder changes no weight."""
        manifest = self._ranks.on_first(lambda: _read_manifest(path, folder))
        with parsing(path):
            found = self._checksums(folder, sorted(manifest["files"]))
        for name, checksum in manifest["files"].items():
            if found[name] != checksum:
                raise damaged(path, f"its file {name} does not match its checksum")
        tensors: dict[str, torch.Tensor] = {}  # what to read, by its name in the folder
        entries: dict[str, Any] = {}
        outlined: list[Any] = []  # the weights and the rest, with tensors that are not read yet

        def make_tensor(about: dict[str, Any]) -> torch.Tensor:
            return tensors.setdefault(about["name"], self._destination(about))

        def prepare() -> None:
            """Fills the three containers above. `on_all` would send a result to all ranks."""
            with parsing(path):
                entries.update(decode(manifest["outline"], {"tensor": make_tensor}))
                outlined.extend(restore_entries(entries))
                stored = _DataReader(folder).read_metadata().state_dict_metadata
                for name in tensors:  # any other kind of item would be unpickled
                    if not isinstance(stored.get(name), TensorStorageMetadata):
                        raise damaged(path, f"it has no tensor {name}")

        self._ranks.on_all(prepare)
        self._ranks.on_all(lambda: self._contents.check(path, *outlined))
        with parsing(path), _first_error():
            load(tensors, storage_reader=_DataReader(folder), process_group=self._group)
        # Restore the types again, because only now do the tensors have their values.
        weights, checkpoint = restore_entries(entries)
        # The shards were read into the module's own tensors, so it has lost its initial weights.
        trained = self._contents.trained
        self._ranks.on_all(lambda: check_after_read(path, weights, trained, FatalCheckpoint))
        self._ranks.on_all(lambda: self._contents.load(path, weights, checkpoint))
        return checkpoint

    def _destination(self, about: dict[str, Any]) -> torch.Tensor:
        """The tensor to read into. For weights it is the module's own, to save device memory."""
        entry, _, name = about["name"].partition(".")
        own = self._weights.get(name) if entry == "model" else None
        if isinstance(own, torch.Tensor) and list(own.shape) == about["shape"]:
            return own
        dtype = torch_dtype(about["dtype"])
        if "cut" not in about:
            return torch.empty(about["shape"], dtype=dtype)
        dimension = about["cut"]  # see `_describe_tensor`
        placement = dtensor.Replicate() if dimension is None else dtensor.Shard(dimension)
        shape = about["shape"]
        return dtensor.empty(shape, dtype=dtype, device_mesh=self._devices, placements=[placement])

    def _checksums(self, folder: Path, names: list[str]) -> dict[str, int]:
        """The CRC-32 of each file. The ranks divide the files among themselves."""
        own = names[self._ranks.rank :: self._ranks.count]
        parts = self._ranks.on_all(lambda: {name: _checksum(folder / name) for name in own})
        return {name: checksum for part in parts for name, checksum in part.items()}


class _DataReader(FileSystemReader):
    """A reader that restricts the unpickling of the metadata. PyTorch's own could run any code."""

    def read_metadata(self, *unused: object, **unused_too: object) -> Metadata:
        with open(Path(self.path, _METADATA), "rb") as file:
            metadata: Metadata = _MetadataUnpickler(file).load()
        return metadata


class _KnownProperties(TensorProperties):
    """Skips the fields that a newer PyTorch has appended, which this one would fail on."""

    def __setstate__(self, state: tuple[object, ...]) -> None:
        super().__setstate__(state[: len(dataclasses.fields(self))])  # type: ignore[no-untyped-call]


class _MetadataUnpickler(pickle.Unpickler):
    """Imports only the records that describe a folder's tensors."""

    def find_class(self, module: str, name: str) -> object:
        if module == Metadata.__module__ and "." not in name:
            found = super().find_class(module, name)
            if isinstance(found, type) and found.__module__ == module:
                return _KnownProperties if found is TensorProperties else found
        elif module == "torch" and name != "Size":
            return torch_dtype(name)
        elif (module, name) == ("builtins", "getattr"):  # some releases of Python store enums so
            return lambda kind, member: kind.__members__[member]
        elif name == "PosixPath":  # its module differs between the releases of Python
            return Path
        elif (module, name) in (
            ("torch", "Size"),
            ("torch.serialization", "_get_layout"),
            (FileSystemReader.__module__, "_StorageInfo"),
        ):
            return super().find_class(module, name)
        raise pickle.UnpicklingError(f"its metadata holds {module}.{name}, which could run code")


def _describe_tensor(name: str, tensor: object) -> object:
    """Describes a tensor for the manifest.

    For a DTensor, "cut" is the sharded dimension or None.
    """
    if not isinstance(tensor, torch.Tensor):
        return tensor
    about: dict[str, object] = {
        "name": name,
        "shape": list(tensor.shape),
        "dtype": str(tensor.dtype),
    }
    if isinstance(tensor, dtensor.DTensor):
        about["cut"] = getattr(tensor.placements[0], "dim", None)
    return ["tensor", about]


def _write_manifest(folder: Path, manifest: dict[str, object]) -> None:
    text = json.dumps(manifest).encode()
    with open(folder / _MANIFEST, "wb") as file:
        file.write(b"%d\n%s" % (zlib.crc32(text), text))
        file.flush()
        os.fsync(file.fileno())


def _read_manifest(path: Path, folder: Path) -> dict[str, Any]:
    """Reads and verifies our own file in `folder`, to which the checkpoint `path` links."""
    if not folder.exists():
        raise damaged(path, f"it is a link to {folder}, which is missing")
    if not (folder / _MANIFEST).exists():
        raise foreign(path, f"it is not a folder with the file {_MANIFEST}")
    with parsing(path):
        checksum, _, text = (folder / _MANIFEST).read_bytes().partition(b"\n")
        if checksum != b"%d" % zlib.crc32(text):
            raise damaged(path, f"its file {_MANIFEST} does not match its checksum")
        manifest: dict[str, Any] = json.loads(text)
        read_header(path, manifest)
    return manifest


def _is_superseded(path: Path, version: ModelVersion, since: float) -> bool:
    """Whether a checkpoint that is ahead of `version` has been written to `path` after `since`."""
    try:
        found = read_header(path, _read_manifest(path, path))
        return found.is_ahead_of(version) and path.stat().st_mtime > since
    except (UnfitCheckpoint, OSError):
        return False


def _checksum(path: Path) -> int:
    checksum = 0
    with open(path, "rb") as file:
        while block := file.read(_READ_BYTES):
            checksum = zlib.crc32(block, checksum)
    return checksum


@contextlib.contextmanager
def _first_error() -> Iterator[None]:
    """Unwraps CheckpointException, which is not an Exception, into the lowest rank's error."""
    try:
        yield
    except CheckpointException as wrapper:
        error = wrapper.failures[min(wrapper.failures)][0]
        if isinstance(error, RuntimeError) and "unexpected pos" in str(error):
            raise OSError("a write was cut short, as on a full disk") from wrapper
        raise error from wrapper
