"""Checkpoints that are one zip file, and those of NumPy arrays among them. See format.py."""

from __future__ import annotations

import abc
import contextlib
import functools
import json
import math
import os
import zipfile
from pathlib import Path
from typing import IO, Any, Mapping

from .._standing import ModelVersion
from .._state.encoding import decode, to_outline
from .._state.values import is_array
from .entries import (
    HEADER,
    Checkpoint,
    FatalCheckpoint,
    Header,
    Replacing,
    UnfitCheckpoint,
    Write,
    check_model,
    damaged,
    foreign,
    make_entries,
    parsing,
    read_header,
    restore_entries,
    whole_header,
)
from .draft import Draft

_ZIP_START = b"PK\x03\x04"
_DOS_FOLDER = 0x10  # in the attributes of a zip file's member


class ZipCheckpoint(abc.ABC):
    """Writes and checks the file. A subclass knows the model, and what is inside the file."""

    _uses_torch = False

    def __init__(self, weights: Mapping[str, Any]) -> None:
        self._weights = weights

    def prepare(self, path: Path, rest: Checkpoint, copies: bool) -> Write:
        entries = make_entries(path, *self._to_store(rest), self._uses_torch, copies)
        return functools.partial(self._write, self._completed(entries), rest.version)

    def version(self, path: Path) -> ModelVersion | None:
        return self._version_after(path, -math.inf) if path.is_file() else None

    @classmethod
    def header(cls, path: Path) -> Header:
        with open(path, "rb") as file, parsing(path):
            entries = cls._peek(path, zipfile.ZipFile(file))
            return whole_header(path, entries, os.fstat(file.fileno()).st_mtime)

    def _write(self, entries: Any, version: ModelVersion, path: Path, terms: Replacing) -> bool:
        target = Path(os.path.realpath(path))  # a symbolic link stays
        if target.exists() and not target.is_file():
            raise ValueError(f"{path} is a folder or a device. Name a file for the checkpoint")
        is_superseded = functools.partial(self._is_superseded, target, version, terms.since)
        if is_superseded():
            return False
        with contextlib.closing(Draft(target)) as draft:
            with open(draft.location, "r+b") as file:
                self._dump(entries, file)
            return draft.commit(lambda: terms.is_allowed(target, is_superseded()))

    def read(self, path: Path) -> Checkpoint | None:
        if path.exists() and not path.is_file():
            cause = "it is not a file; only a model under FSDP2 is saved as a folder"
            raise FatalCheckpoint(*foreign(path, cause).args)
        try:
            file = open(path, "rb")  # noqa: SIM115
        except FileNotFoundError:
            return None
        with file, parsing(path):
            archive = _open_whole_archive(path, file)
            read_header(path, self._peek(path, archive))
            file.seek(0)
            weights, checkpoint = restore_entries(self._parse(path, file))
        self._assign(path, weights, checkpoint)
        return checkpoint

    def _is_superseded(self, path: Path, header: ModelVersion, since: float) -> bool:
        found = self._version_after(path, since)
        return found is not None and found.is_ahead_of(header)

    def _version_after(self, path: Path, since: float) -> ModelVersion | None:
        try:
            with parsing(path), open(path, "rb") as file:
                if os.fstat(file.fileno()).st_mtime <= since:
                    return None
                return read_header(path, self._peek(path, zipfile.ZipFile(file)))
        except (UnfitCheckpoint, PermissionError):
            return None

    def _completed(self, entries: dict[str, Any]) -> dict[str, Any]:
        return entries

    def _to_store(self, rest: Checkpoint) -> tuple[Mapping[str, Any], Checkpoint]:
        return self._weights, rest

    @abc.abstractmethod
    def _assign(self, path: Path, weights: dict[str, Any], rest: Checkpoint) -> None:
        """Checks the weights, and gives them to the model."""

    @abc.abstractmethod
    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None: ...

    @staticmethod
    @abc.abstractmethod
    def _peek(path: Path, archive: zipfile.ZipFile) -> Any:
        """The entries, without reading any tensor."""

    @abc.abstractmethod
    def _parse(self, path: Path, file: IO[bytes]) -> Any:
        """The entries."""


class ArrayFile(ZipCheckpoint):
    """The checkpoint of a mapping from names to NumPy arrays."""

    def _assign(self, path: Path, weights: dict[str, Any], rest: Checkpoint) -> None:
        check_model(path, weights, self._weights)
        for name, value in weights.items():
            self._weights[name][...] = value

    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None:
        import numpy

        members = {name: entries[name] for name in HEADER if name in entries}

        def add(name: str, array: Any) -> Any:
            if not is_array(array):
                return array
            while name in members:  # the keys 1 and "1" give one name
                name += "_"
            members[name] = array
            return ["tensor", name]

        members["outline"] = json.dumps(to_outline(entries, add))
        with zipfile.ZipFile(file, "w") as archive:  # numpy.savez may leave it open after an error
            for name, value in members.items():
                with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                    numpy.save(member, value, allow_pickle=False)

    @staticmethod
    def _peek(path: Path, archive: zipfile.ZipFile) -> Any:
        import numpy

        if not {"format.npy", "run_id.npy", "step.npy"} <= set(archive.namelist()):
            raise foreign(path, "it lacks the arrays format, run_id and step")
        return {
            name: numpy.load(archive.open(f"{name}.npy"), allow_pickle=False).item()
            for name in HEADER
            if f"{name}.npy" in archive.namelist()
        }

    def _parse(self, path: Path, file: IO[bytes]) -> Any:
        import numpy

        with numpy.load(file, allow_pickle=False) as members:
            return decode(json.loads(members["outline"].item()), {"tensor": members.__getitem__})


def _open_whole_archive(path: Path, file: IO[bytes]) -> zipfile.ZipFile:
    """Compares every member with its CRC, which torch.load does not."""
    start = file.read(len(_ZIP_START))
    if not start:
        raise damaged(path, "it is empty")
    if not _ZIP_START.startswith(start):
        raise foreign(path, "it does not begin like a zip file, so it may also be damaged")
    if not zipfile.is_zipfile(file):
        raise damaged(path, "its end is missing")
    archive = zipfile.ZipFile(file)
    # No CRC covers the attributes, and PyTorch leaves a tensor unread if it is marked as a folder.
    for member in archive.infolist():
        if member.external_attr & _DOS_FOLDER and member.file_size:
            raise damaged(path, f"its part {member.filename} is marked as a folder")
    wrong = archive.testzip()
    if wrong is not None:
        raise damaged(path, f"its part {wrong} does not match its checksum")
    return archive
