"""SaveRecord: a hidden file in the script's working folder that lists the files of its checkpoints.

Under `weightmesh run --ddp` the ranks record what the script saves. At the next start the *agents*,
which replace torchrun, read the records, and copy the checkpoint to the machines that lack it. The
record is JSON with the fields of SaveRecord. Without it nothing is lost, but the user has to copy
the files.

A *start* is one launch or restart of the script, and a *job* is a series of starts that resume from
each other. A file's *stamp* is its size and its modification time.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import os
import re
import secrets
import shutil
from pathlib import Path
from typing import Any, NamedTuple
from collections.abc import Iterable

from ..._base.folder import read_json, write_json

KEPT_FOLDER = ".weightmesh-kept"  # for files that would otherwise be overwritten
# Older saves are forgotten, which keeps the record small. The last checkpoint always stays.
_SAVES_MAX = 32

# The state of the sync schedule and of the outer optimizer's settings, as JSON.
Course = dict[str, Any]


class ScriptSave(NamedTuple):
    """What a script has written between two steps. Paths within the working folder are relative."""

    start: int  # counts the starts of the job, because a restart may go back to an earlier step
    step: int
    has_optimizer: bool
    # Paths, or URLs in a bucket. The model comes first. A file may have been removed since.
    files: list[str]
    # Without this, a resumed pretraining would get the sync settings of a fine-tuning.
    course: Course | None = None

    def exists(self) -> bool:
        """Whether this disk has some of its files. Those in a bucket are taken to exist."""
        return not self.files or any("://" in each or stamp_of(each) for each in self.files)


@dataclasses.dataclass
class SaveRecord:
    """The content of the file."""

    job: int = 0  # a random number, drawn by the first start and handed on to later ones
    # The script has ended with 0, or has begun anew. So no start has to read these saves.
    is_finished: bool = False
    saves: list[ScriptSave] = dataclasses.field(default_factory=list)  # the oldest first
    # The stamps of files that have come from another machine.
    received: dict[str, list[int]] = dataclasses.field(default_factory=dict)

    @staticmethod
    def read(path: str) -> SaveRecord:
        """Returns an empty record if the file is missing or damaged."""
        with contextlib.suppress(OSError, LookupError, TypeError):
            note = read_json(Path(path))
            saves = [ScriptSave(*each) for each in note["saves"]]
            return SaveRecord(note["job"], note["is_finished"], saves, note["received"])
        return SaveRecord()

    def write(self, path: str) -> None:
        """Replaces the file atomically. A failure is ignored, because the record is optional."""
        with contextlib.suppress(OSError):
            Path(path).parent.mkdir(parents=True, exist_ok=True)
            # The random number keeps apart the temporary files of machines that share a disk.
            write_json(Path(path), vars(self), secrets.randbits(32))

    def add(self, job: int, save: ScriptSave) -> None:
        """Appends a save. Those of another job are dropped.

        Machines with a shared disk add to one file, so saves of the same start and step are merged.
        """

        def is_same_moment(other: ScriptSave) -> bool:
            return (other.start, other.step) == (save.start, save.step)

        saves = self.saves if job == self.job else []
        for same in filter(is_same_moment, saves):
            files = list(dict.fromkeys([*save.files, *same.files]))
            save = save._replace(
                has_optimizer=save.has_optimizer or same.has_optimizer, files=files
            )
        self.job, self.is_finished = job, False
        self.saves = [*(each for each in saves if not is_same_moment(each)), save]
        if len(self.saves) > _SAVES_MAX:
            keeps_oldest = self.saves[0] == self.last_checkpoint()
            del self.saves[1 if keeps_oldest else 0]

    def last_checkpoint(self) -> ScriptSave | None:
        """Returns the newest save with an optimizer's state, or else the newest save.

        A script that ever saves its optimizer does not resume from its weights alone.
        """
        return max(reversed(self.saves), key=lambda each: each.has_optimizer, default=None)

    def worth_keeping(self) -> list[ScriptSave]:
        """The last checkpoint, and the newest save of each other name, such as best.pt.

        Names that differ only in their numbers count as one. The oldest save comes first.
        """
        last, kept = self.last_checkpoint(), []
        names: set[str] = set()
        for save in filter(None, [last, *reversed(self.saves)]):
            own = {re.sub(r"\d+", "", each) for each in save.files if stamp_of(each)}
            if save == last or not own <= names:
                kept.append(save)
            names |= own
        return [each for each in self.saves if each in kept]

    def find(self, file: str) -> ScriptSave | None:
        """The last save that has written the file."""
        return next((each for each in reversed(self.saves) if file in each.files), None)


class StartInfo(NamedTuple):
    """What an agent tells its ranks. They may need it before init_process_group."""

    record_path: str
    folder: str  # the working folder, which the script may leave
    job: int = 0
    start: int = 0
    restart_count: int = 0
    expected_step: int = 0  # from which the script must resume, after a restart
    uncopied: list[str] = []  # recorded files of this machine that another one lacks


# Two files in the folder that an agent shares with its ranks. The first holds the StartInfo. A rank
# makes the second to have all machines restarted, and may name a file in it that they all need.
START_INFO, RESTART_REQUEST = "start", "restart"


def recorded_name(path: str, folder: str) -> str:
    """The path relative to the working `folder` if it lies inside, and else the absolute one."""
    if "://" in path:
        return path
    relative = os.path.relpath(path, folder)
    return os.path.abspath(path) if relative.split(os.sep)[0] == os.pardir else relative


def stamp_of(path: str) -> list[int]:
    """Returns [size, modification time in ns] of a regular file, and otherwise an empty list."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path) and not os.path.islink(path):
            about = os.stat(path)
            return [about.st_size, about.st_mtime_ns]
    return []


def describe(name: str) -> list[int] | str:
    """The stamp of a file, or the target of a link. Equal ones need no copy."""
    if not os.path.islink(name):
        return stamp_of(name)
    return os.path.relpath(os.path.realpath(name), os.path.realpath(os.path.dirname(name)))


def make_link(name: str, target: str) -> None:
    """Atomically makes `name` a symbolic link to `target`."""
    draft = Path(f"{name}.{secrets.token_hex(6)}")
    draft.symlink_to(target)
    draft.replace(name)


def keep_files(names: Iterable[str], record_path: str, folder: str) -> Path:
    """Moves files into a new numbered folder in KEPT_FOLDER, and returns that folder.

    There they are safe from being overwritten, and the script cannot take them for checkpoints.
    """
    places = (Path(record_path).with_name(KEPT_FOLDER) / str(k) for k in itertools.count(1))
    kept = next(each for each in places if not each.exists())
    # The files may come from folders that kept other users out.
    kept.mkdir(0o700, parents=True, exist_ok=True)
    for name in names:
        target = kept / name.lstrip(os.sep)
        target.parent.mkdir(parents=True, exist_ok=True)
        with contextlib.suppress(FileNotFoundError):  # a machine with the same disk was faster
            shutil.move(os.path.join(folder, name), target)
    return kept
