"""BackupStore: the copy of rank 0's checkpoint that a second machine keeps under `--ddp`.

The script must not see a checkpoint that changes while it runs. So the files lie in a hidden
folder, each under a hash of its name and stamp, and a JSON *manifest* beside the SaveRecord lists
them. The manifest is replaced last, so a backup is whole or absent. Before the script's next start,
`restore` moves the files to their own names.

A file's *stamp* is its size and its modification time. The store does not hold a file that this
machine already sees under its own name, as on a shared disk.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import shutil
from pathlib import Path
from typing import Any, NamedTuple

from ..._base.folder import read_json, write_json
from ..._base.messages import say
from . import copy_permissions
from .save_record import SaveRecord, ScriptSave, describe, keep_files, make_link, stamp_of


class Backup(NamedTuple):
    """What rank 0's machine says about the saves that are worth keeping. It travels as JSON."""

    job: int
    saves: list[list[Any]]  # the fields of each ScriptSave, the oldest first
    files: dict[str, list[int] | str]  # by name: a file's stamp, or a link's target
    permissions: copy_permissions.Description

    @staticmethod
    def of(record: SaveRecord) -> Backup:
        saves = record.worth_keeping()
        files = {name: found for save in saves for name in save.files if (found := describe(name))}
        return Backup(record.job, list(map(list, saves)), files, copy_permissions.describe(files))

    def last_checkpoint(self) -> ScriptSave | None:
        return SaveRecord(saves=[ScriptSave(*each) for each in self.saves]).last_checkpoint()


def check_room(folder: str | Path, size: int) -> None:
    """Raises OSError unless a copy leaves half of the free space, which the script may need."""
    if 2 * size > shutil.disk_usage(folder).free:
        raise OSError(f"{os.path.abspath(folder)} has no room for {size / 1e6:.0f} MB")


class BackupStore:
    """The store of the script whose SaveRecord is at `record_path`."""

    def __init__(self, record_path: str) -> None:
        self._record_path = record_path
        self._manifest = Path(f"{record_path}.backup")

    def lacking(self, backup: Backup) -> dict[str, str]:
        """The files that must be fetched, with their paths in the store. Raises OSError."""
        folder, paths = self._place(backup)
        lacking = {name: path for name, path in paths.items() if not os.path.exists(path)}
        if lacking:
            check_room(folder.parent, sum(int(backup.files[name][0]) for name in lacking))
            folder.mkdir(0o700, exist_ok=True)
        return lacking

    def commit(self, backup: Backup) -> None:
        """Call it when the lacking files are there. It deletes those of the backup before."""
        folder, paths = self._place(backup)
        if not paths and self._is_recorded(backup, SaveRecord.read(self._record_path)):
            return self.remove()  # the machines share their working folder
        # A name that is relative to the manifest stays right if the working folder is moved.
        place = folder.name if folder == self._default_folder() else str(folder)
        write_json(self._manifest, [backup, place], secrets.randbits(32))
        for stale in {str(each) for each in folder.glob("*")} - {*paths.values()}:
            os.unlink(stale)

    def remove(self) -> None:
        if manifest := read_json(self._manifest):
            shutil.rmtree(self._manifest.parent / manifest[1], ignore_errors=True)
        shutil.rmtree(self._default_folder(), ignore_errors=True)
        self._manifest.unlink(missing_ok=True)

    def restore(self) -> None:
        """Puts the backup's files in place, unless this machine has later ones. Raises OSError."""
        if manifest := read_json(self._manifest):
            backup, folder = Backup(*manifest[0]), self._manifest.parent / manifest[1]
            record, wanted = SaveRecord.read(self._record_path), self._wanted(backup)
            paths = {name: _path_in(folder, name, stamp) for name, stamp in wanted.items()}
            is_whole = all(map(os.path.exists, paths.values()))
            if is_whole and (wanted or not self._is_recorded(backup, record)):
                self._put_in_place(backup, paths, record)
        self.remove()

    def _put_in_place(self, backup: Backup, paths: dict[str, str], record: SaveRecord) -> None:
        permissions = copy_permissions.CopyPermissions(backup.permissions)
        # Existing files that no earlier copy has put here are this machine's own.
        if aside := [x for x in paths if stamp_of(x) not in ([], record.received.get(x))]:
            kept = keep_files(aside, self._record_path, os.getcwd())
            say(f"this machine's own {aside[0]} has other content, and is kept in {kept}")
        for name, described in backup.files.items():
            if name in paths:
                permissions.make_folders(name)
                permissions.of_file(name).apply(Path(paths[name]))
                shutil.move(paths[name], name)
                record.received[name] = stamp_of(name)
            elif isinstance(described, str) and describe(name) != described:
                permissions.make_folders(name)
                make_link(name, described)
        if not self._is_recorded(backup, record):
            for each in backup.saves:
                record.add(backup.job, ScriptSave(*each))
        record.write(self._record_path)

    def _place(self, backup: Backup) -> tuple[Path, dict[str, str]]:
        """The store's folder, and by name the paths of the files that belong there."""
        folder = self._choose_folder(backup)
        return folder, {k: _path_in(folder, k, stamp) for k, stamp in self._wanted(backup).items()}

    def _wanted(self, backup: Backup) -> dict[str, list[int]]:
        """The stamps of the files that this machine has neither under their names, nor newer."""
        record = SaveRecord.read(self._record_path)
        # Some scripts save on each machine, which then keeps its own optimizer state.
        own = record.last_checkpoint() if self._is_recorded(backup, record) else None
        wanted = {}
        for name, stamp in backup.files.items():
            here = stamp_of(name)
            if isinstance(stamp, str) or here == stamp:
                continue
            is_written_here = bool(here) and here != record.received.get(name)
            if not (is_written_here and (here[1] >= stamp[1] or (own and name in own.files))):
                wanted[name] = stamp
        return wanted

    @staticmethod
    def _is_recorded(backup: Backup, record: SaveRecord) -> bool:
        """Whether `record` has the backup's checkpoint, or a later one."""
        own, theirs = record.last_checkpoint(), backup.last_checkpoint()
        if own is None or theirs is None or record.job != backup.job:
            return False
        return (own.start, own.step) >= (theirs.start, theirs.step)

    def _default_folder(self) -> Path:
        return Path(f"{self._record_path}.copies")

    def _choose_folder(self, backup: Backup) -> Path:
        """A folder on the disk on which the script keeps its checkpoints."""
        default, first = self._default_folder(), Path(next(iter(backup.files), "."))
        if not first.is_absolute():
            return default
        # A folder with a number, such as checkpoint-500, changes from one backup to the next.
        lasting = (each for each in first.parents if not re.search(r"\d", each.name))
        return next((x for x in lasting if os.access(x, os.W_OK)), default.parent) / default.name


def _path_in(folder: Path, name: str, stamp: list[int]) -> str:
    return str(folder / hashlib.sha256(os.fsencode(f"{name} {stamp}")).hexdigest()[:16])
