"""Checkpoints that consist of a single zip file, which holds *entries* such as "model" and "step".

ZipCheckpoint has the logic that does not depend on the kind of model:

- A write goes to a temporary *draft*, which then replaces the file atomically.
- Several replicas may write to one path. A write is *superseded*, and skipped, if another replica
  has just written a later version there.
- A read verifies all checksums first.

Its subclasses are ArrayFile here, for NumPy arrays, and ModuleFile in module.py, for PyTorch.
`rest` is always the checkpoint without its weights. format.py describes the contents.

A save has two phases: `prepare` takes the snapshot on the training thread, and returns the function
that writes it. `capture.copies` says that the snapshot must be a copy, because the training goes
on. A ReplacePolicy gives the rules for the commit: only a file written after its `since` can
supersede ours, its `cancellation` lets another thread end the write, and `is_allowed` is the last
check.
"""

from __future__ import annotations

import abc
import contextlib
import functools
import json
import math
import os
import stat
import types
import zipfile
from typing import IO, Any, cast
from collections.abc import Container, Mapping

from .._base.model_version import ModelVersion
from .._values.encoding import decode, to_outline
from .._values.values import is_array
from .cancellation import Cancellation
from .capture import Capture, Capturer, check_room
from .divergence import check_after_read, check_before_write
from .draft import Draft
from .entries import (
    HEADER,
    Checkpoint,
    FatalCheckpoint,
    Header,
    ReplacePolicy,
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
from .locations import Location, read_file, resolved
from .npy_members import read_array
from .privacy import permissions_for
from .upload import Upload
from .url import StoreError, Url

_ZIP_START = b"PK\x03\x04"
_DOS_FOLDER = 0x10  # the directory bit in the attributes of a zip member


def new_draft(path: Location, named: Location, cancellation: Cancellation) -> Draft | Upload:
    """A temporary file or upload that atomically replaces `path` when it is committed.

    It is as private as the checkpoint that the user has `named`.
    """
    if isinstance(path, Url):
        return Upload(path, cancellation)
    return Draft(path, functools.partial(permissions_for, path, named))


class ZipCheckpoint(abc.ABC):
    """Saves and loads the model whose state_dict is `weights`. Subclasses do the encoding."""

    _uses_torch = False

    def __init__(self, weights: Mapping[str, Any], trained: Container[str] | None = None) -> None:
        """`trained` names the weights that an optimizer changes; by default all."""
        self._weights = weights
        self._trained = weights if trained is None else trained

    def prepare(self, path: Location, rest: Checkpoint, capture: Capture) -> Write:
        """Takes the snapshot now, and returns the function that writes it on any thread."""
        weights, stored = self._to_store(rest)
        if capture.copies:
            # Raises NoRoom if the copy would not fit into the host's memory.
            check_room([weights, stored.state])
        # Converts the values to plain ones, and makes the copies.
        capturer = Capturer(self._uses_torch, capture, streams=self._uses_torch)
        entries = self._completed(make_entries(weights, stored, capturer))
        if not capture.copies:
            check_before_write(path, entries["model"], self._trained)

        def write(target: Location, policy: ReplacePolicy) -> bool:
            if capture.copies:  # a background write does this check off the training thread
                check_before_write(path, entries["model"], self._trained)
            return self._write(entries, rest.version, target, path, policy)

        return write

    def version(self, path: Location) -> ModelVersion | None:
        """The version of the checkpoint at `path`, or None if there is no readable one."""
        return None if _is_folder_or_special(path) else self._version_after(path, -math.inf)

    @classmethod
    def header(cls, path: Location) -> Header:
        return cls._dated_header(path)[0]

    @classmethod
    def _dated_header(cls, path: Location) -> tuple[Header, float]:
        """Returns the header, and the time of the write.

        On a disk that is the file's mtime. A bucket's is coarse and comes from another clock, so
        there the time in the header is used.
        """

        def parse(file: IO[bytes]) -> tuple[Header, float]:
            with parsing(path):
                changed_at = 0.0 if isinstance(path, Url) else os.fstat(file.fileno()).st_mtime
                header = whole_header(path, cls._peek(path, zipfile.ZipFile(file)), changed_at)
                return header, header.saved_at if isinstance(path, Url) else changed_at

        if _is_folder_or_special(path):  # a pipe would block
            raise foreign(path, "it is not a file")
        return read_file(path, parse, is_whole=False)

    def _write(
        self,
        entries: dict[str, Any],
        version: ModelVersion,
        path: Location,
        named: Location,
        policy: ReplacePolicy,
    ) -> bool:
        """Writes a draft and commits it to `path`. Returns False if the write is superseded.

        That is checked before the slow write, and again just before the commit. `named` is the
        user's path, for which `path` may be a fallback.
        """
        if _is_folder_or_special(path):
            raise ValueError(f"{path} is a folder or a device. Name a file for the checkpoint")
        target = resolved(path)
        is_superseded = functools.partial(self._is_superseded, target, version, policy.since)
        if is_superseded():
            return False
        with contextlib.closing(new_draft(target, named, policy.cancellation)) as draft:

            def write(data: bytes) -> int:
                policy.cancellation.check()
                return draft.write(data)

            stream = types.SimpleNamespace(write=write, flush=lambda: None)  # it cannot seek
            self._dump(entries, cast(IO[bytes], stream))
            return draft.commit(lambda: policy.is_allowed(target, is_superseded()))

    def read(self, path: Location) -> Checkpoint | None:
        """Loads the weights into the model, and returns the rest. None if the file is missing."""
        if _is_folder_or_special(path):
            cause = "it is not a file; only a model under FSDP2 is saved as a folder"
            raise FatalCheckpoint(*foreign(path, cause).args)

        def parse(file: IO[bytes]) -> tuple[dict[str, Any], Checkpoint]:
            with parsing(path):
                archive = _open_whole_archive(path, file)
                read_header(path, self._peek(path, archive))
                file.seek(0)
                return restore_entries(self._parse(path, file))

        try:
            weights, checkpoint = read_file(path, parse, is_whole=True)
        except FileNotFoundError:
            return None
        self._assign(path, weights, checkpoint)
        return checkpoint

    def _is_superseded(self, path: Location, version: ModelVersion, since: float) -> bool:
        """Whether a checkpoint ahead of `version` has been written to `path` after `since`."""
        found = self._version_after(path, since)
        # A version is ahead if it is of the same run and has more of that run's training. Exact
        # weights are always ahead of 8-bit ones.
        return found is not None and found.is_ahead_of(version)

    def _version_after(self, path: Location, since: float) -> ModelVersion | None:
        """The version at `path` if it was written after `since`. A store's failure is raised."""
        try:
            header, written_at = self._dated_header(path)
        except StoreError:
            raise
        except (UnfitCheckpoint, OSError):
            return None
        return header.version if written_at > since else None

    def _completed(self, entries: dict[str, Any]) -> dict[str, Any]:
        """Lets a subclass add to the entries before they are written."""
        return entries

    def _to_store(self, rest: Checkpoint) -> tuple[Mapping[str, Any], Checkpoint]:
        """Lets a subclass choose which weights are stored, and add metadata to `rest`."""
        return self._weights, rest

    @abc.abstractmethod
    def _assign(self, path: Location, weights: dict[str, Any], rest: Checkpoint) -> None:
        """Checks the weights, and gives them to the model."""

    @abc.abstractmethod
    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None:
        """Writes the entries to `file`, which is not seekable."""

    @staticmethod
    @abc.abstractmethod
    def _peek(path: Location, archive: zipfile.ZipFile) -> Any:
        """Reads the entries of the header, without loading any tensor."""

    @abc.abstractmethod
    def _parse(self, path: Location, file: IO[bytes]) -> Any:
        """Reads all entries."""


class ArrayFile(ZipCheckpoint):
    """The checkpoint of a mapping from names to NumPy arrays."""

    def _assign(self, path: Location, weights: dict[str, Any], rest: Checkpoint) -> None:
        check_model(path, weights, self._weights)
        check_after_read(path, weights, self._trained)
        for name, value in weights.items():
            self._weights[name][...] = value

    def _dump(self, entries: dict[str, Any], file: IO[bytes]) -> None:
        """Writes the entries as an .npz archive, with one member for each array."""
        import numpy

        members = {name: entries[name] for name in HEADER if name in entries}

        def add(name: str, array: object) -> object:
            """Moves an array into a member of its own, and returns a reference to it."""
            if not is_array(array):
                return array
            while name in members:  # the keys 1 and "1" give one name
                name += "_"
            members[name] = array
            return ["tensor", name]

        # The outline is a JSON tree of all entries, with references in place of the arrays.
        members["outline"] = json.dumps(to_outline(entries, add))
        with zipfile.ZipFile(file, "w") as archive:  # numpy.savez may leave it open after an error
            for name, value in members.items():
                with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                    numpy.save(member, value, allow_pickle=False)

    @staticmethod
    def _peek(path: Location, archive: zipfile.ZipFile) -> Any:
        if not {"format.npy", "run_id.npy", "step.npy"} <= set(archive.namelist()):
            raise foreign(path, "it lacks the arrays format, run_id and step")
        return {
            name: read_array(path, archive, name).item()
            for name in HEADER
            if f"{name}.npy" in archive.namelist()
        }

    def _parse(self, path: Location, file: IO[bytes]) -> Any:
        with zipfile.ZipFile(file) as archive:
            read = functools.partial(read_array, path, archive)
            return decode(json.loads(read("outline").item()), {"tensor": read})


def _is_folder_or_special(path: Location) -> bool:
    """Whether `path` exists and is not a regular file, such as a folder or a pipe."""
    try:
        return not isinstance(path, Url) and not stat.S_ISREG(path.stat().st_mode)
    except OSError:
        return False


def _open_whole_archive(path: Location, file: IO[bytes]) -> zipfile.ZipFile:
    """Opens the zip file, and verifies the CRC of every member. torch.load does not do that."""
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
