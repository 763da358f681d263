"""ScriptFiles: observes where a script writes its checkpoints, and from which one it resumes.

Under `weightmesh run --ddp` a restart copies the last checkpoint to the machines that lack it. The
script does not say which files those are, so this class finds out, and lists them in a SaveRecord
on the disk. A save consists of:

- the files with the model or the optimizer, which the hooks of torch.save, safetensors and
  torch.distributed.checkpoint report;
- other files that the script writes from scratch between the same two steps, in or next to the
  folder of those. Python's audit events show these, and also where files are moved.

Before the first step only reads matter (`on_load`). From `begin_training` on, `on_save` and
`on_write` collect one save, and `end_step` closes it. `info` comes from the *agent*, the process
that has started this rank. It has the working `folder`, the number of this `start` of the script,
and the recorded files that are still `uncopied` to some other machine.
"""

from __future__ import annotations

import contextlib
import glob
import os
import sys
import threading
import time
import zlib
from pathlib import Path
from typing import Any, Callable, NoReturn

from .._folder import read_json, write_json
from .._secrets import without_url_secrets
from ..launcher.messages import say
from .save_record import (
    RESTART_REQUEST,
    START_INFO,
    Course,
    SaveRecord,
    ScriptSave,
    StartInfo,
    keep_files,
    recorded_name,
    stamp_of,
)

_MOVES = "os.rename", "os.link", "os.symlink", "shutil.copyfile"  # events with (source, target)
_EVENTS = frozenset(["open", "os.mkdir", *_MOVES])
# The most files that are tracked between two steps. An evaluation may write thousands of samples.
_FILES_MAX = 256


class ScriptFiles:
    """Any thread may report to it. Only local rank 0 writes the SaveRecord to the disk."""

    def __init__(self, agent_folder: str) -> None:
        self._agent_folder, self._process = agent_folder, os.getpid()
        self.info = StartInfo(*read_json(Path(agent_folder, START_INFO)))
        self._record = SaveRecord.read(self.info.record_path)
        self._keeps_record = os.environ.get("LOCAL_RANK") == "0"
        self._lock = threading.RLock()
        self._is_busy = False  # we are writing the record, which the audit hook must ignore
        self._step: Callable[[], int] | None = None  # None until the training begins
        # The step and the sync schedule of the checkpoint that the script has read before that.
        self.resumed_step = 0
        self.resumed_course: Course | None = None
        self._course: Callable[[], Course] = dict  # returns the present sync schedule
        self.last: ScriptSave | None = None  # this rank's last checkpoint
        self._url = ""  # of its last one in a bucket
        # What the script has written since the last step. The dictionaries serve as ordered sets.
        self._models: dict[str, None] = {}  # absolute paths of files with the model
        self._others: dict[str, None] = {}  # absolute paths of any files and new folders
        # The sizes of saves into memory. A file of such a size is taken to hold the model.
        self._buffer_sizes: set[int] = set()
        self._save: ScriptSave | None = None  # None until the model has been saved
        if self._keeps_record:
            sys.addaudithook(self._audit)

    def begin_training(self, step: Callable[[], int], course: Callable[[], Course]) -> None:
        self._step, self._course = step, course

    def on_save(self, target: object, has_optimizer: bool) -> None:
        """The script has written its model or its optimizer to that path, file or buffer."""
        if self._step is None or self._process != os.getpid():
            return
        path = target if isinstance(target, (str, os.PathLike)) else getattr(target, "name", None)
        is_remote = False
        with self._lock:
            if isinstance(path, (str, os.PathLike)):
                self._models[os.path.abspath(path)] = None
            elif hasattr(target, "fs"):  # of fsspec; all machines can read it there
                self._url = without_url_secrets(str(getattr(target, "full_name", "a store")))
                is_remote = True
            elif hasattr(target, "tell"):
                with contextlib.suppress(OSError):
                    self._buffer_sizes.add(target.tell())
            else:
                return
            # The model and the optimizer may be saved by separate calls.
            has_optimizer |= self._save is not None and self._save.has_optimizer
            self._save = ScriptSave(
                self.info.start, self._step(), has_optimizer, [], self._course()
            )
            self.flush(force=is_remote)

    def on_load(self, path: str) -> None:
        """The script reads a file. Before the first step, that shows from which save it resumes."""
        name = recorded_name(path, self.info.folder)
        if self._step is None and (save := self._record.find(name)) is not None:
            if name in self.info.uncopied:  # another machine lacks it, and would fail to resume
                self.restart(needed=name)
            if save.step >= self.resumed_step:
                self.resumed_step, self.resumed_course = save.step, save.course

    def end_step(self) -> bool:
        """Returns whether the script has written a checkpoint since the last call."""
        with self._lock:
            self.flush()
            save, self._save = self._save, None
            self._models, self._others, self._buffer_sizes = {}, {}, set()
        # A save of the weights alone does not count if the script also saves its optimizer.
        return save is not None and save == self.last

    def flush(self, force: bool = False) -> None:
        """Records the present save if its files have changed, or in any case with `force`.

        A machine may vanish at any time, so this follows each change.
        """
        with self._lock:
            if self._save is None:
                return
            files = [recorded_name(each, self.info.folder) for each in self._checkpoint_files()]
            if files == self._save.files and not force:
                return
            self._save = self._save._replace(files=files)
            self._is_busy = True
            # Read the file again, because machines with a shared disk all write it.
            if self._keeps_record:
                self._record = SaveRecord.read(self.info.record_path)
            self._record.add(self.info.job, self._save)
            if self._keeps_record:
                self._record.write(self.info.record_path)
            self._is_busy = False
            # The last checkpoint is the newest save with an optimizer, or else the newest save.
            if self._record.last_checkpoint() == self._record.saves[-1]:
                self.last = self._save

    def last_path(self) -> str:
        """A path or URL of the last checkpoint, for messages."""
        paths = [os.path.join(self.info.folder, x) for x in (self.last.files if self.last else ())]
        return next(filter(os.path.exists, paths), self._url)

    def last_names(self) -> list[int]:
        """Hashes of the first few files of `last`, by which ranks compare their file names."""
        return [zlib.crc32(os.fsencode(x)) for x in (self.last.files[:8] if self.last else ())]

    def keep_unread_checkpoint(self) -> None:
        """Copies the last checkpoint aside, as the script has not resumed and will overwrite it."""
        if (save := self._record.last_checkpoint()) is not None:
            names = [x for x in save.files if stamp_of(os.path.join(self.info.folder, x))]
            kept = keep_files(names, self.info.record_path, self.info.folder, copies=True)
            say(
                f"the script has not resumed from its checkpoint of step {save.step}, so it trains "
                f"from the beginning, as after a restart by torchrun. A copy is in {kept}. Give "
                "the script its option to resume, or omit --max-restarts"
            )

    def restart(self, needed: str = "") -> NoReturn:
        """Asks the agent, which has started this rank, to restart the script, and then exits.

        The other machines notice that, and restart too. `needed` is a file that all must get first.
        """
        self.flush()
        with contextlib.suppress(OSError, ValueError):
            sys.stdout.flush()
        write_json(Path(self._agent_folder, RESTART_REQUEST), needed, os.getpid())
        # The agent removes the file when it has begun the restart.
        while os.path.exists(os.path.join(self._agent_folder, RESTART_REQUEST)):
            time.sleep(0.05)
        os._exit(1)  # the script's own handlers would take the restart for the end of the job

    def _checkpoint_files(self) -> list[str]:
        """Returns the files with the model, followed by the others that belong to the same save."""
        # A model that was saved into a buffer in memory is recognized by the size of its file.
        if self._buffer_sizes:
            for path in self._others:
                if self._buffer_sizes.intersection(stamp_of(path)[:1]):
                    self._models[path] = None
        # A temporary file that has been moved away says nothing about its folder.
        folders = {os.path.dirname(each) for each in self._models if os.path.lexists(each)}
        # If the folder was made for this checkpoint, all its files count. That includes those of
        # native code, which raises no audit events.
        for folder in folders.intersection(self._others):
            self._others.update(dict.fromkeys(sorted(glob.glob(f"{glob.escape(folder)}/*"))))
        # Files count anywhere below a checkpoint's own folder, and directly in its parent.
        own_folders = tuple(each + os.sep for each in folders - {self.info.folder})
        folders |= {os.path.dirname(each) for each in folders - {self.info.folder}}

        def belongs(path: str) -> bool:
            # The marker of `weightmesh stop` names the checkpoint to resume from.
            is_marker = os.path.basename(path).startswith(".weightmesh-stopped-")
            return is_marker or os.path.dirname(path) in folders or path.startswith(own_folders)

        return list(dict.fromkeys([*self._models, *filter(belongs, self._others)]))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Python's audit hook.

        It runs before the operation, and an exception would make that fail.
        """
        if event not in _EVENTS or self._process != os.getpid():
            return
        with contextlib.suppress(OSError, TypeError, ValueError):
            path = os.fsdecode(arguments[0])
            if event in _MOVES:
                source = "" if event == "os.symlink" else os.path.abspath(path)
                self.on_write(os.path.abspath(os.fsdecode(arguments[1])), source)
            elif event == "os.mkdir":
                if not os.path.exists(path):
                    self.on_write(os.path.abspath(path))
            # Only a file that is written from scratch counts, so a log that is appended to does
            # not.
            elif arguments[2] & (os.O_TRUNC | os.O_EXCL):  # "open" has (path, mode, flags)
                self.on_write(os.path.abspath(path))
            elif self._step is None and self._record.saves and not arguments[2] & os.O_ACCMODE:
                # The script opens a file read-only before its first step.
                self.on_load(path)

    def on_write(self, path: str, source: str = "") -> None:
        """Notes a new file or folder. `source` is what is moved or copied to `path`, if any."""
        if self._process != os.getpid():
            return
        with self._lock:
            if self._is_busy or self._step is None or "__pycache__" in path:
                return
            # What we know of files at or below `source` also holds for their new paths.
            for known in (self._models, self._others) if source else ():
                moved = [each for each in known if f"{each}{os.sep}".startswith(source + os.sep)]
                known.update(dict.fromkeys(path + each[len(source) :] for each in moved))
            self._others[path] = None
            if len(self._others) <= _FILES_MAX:
                return self.flush()
            # Keep the files nearest in time to the save: the first after it, or the last before.
            dropped = path if self._save else next(iter(self._others))
            del self._others[dropped]
