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

from ..._base.folder import read_json, write_json
from ..._base.messages import JOB_IS_OVER, say
from ..._base.secrets import without_url_secrets
from ..._native.audit import add_audit_hook
from .save_record import (
    RESTART_REQUEST,
    START_INFO,
    Course,
    SaveRecord,
    ScriptSave,
    StartInfo,
    recorded_name,
    stamp_of,
)
from .step_note import read_note, write_note

_MOVES = "os.rename", "os.link", "os.symlink", "shutil.copyfile"  # events with (source, target)
_EVENTS = "open", "os.mkdir", *_MOVES
# The most files that are tracked between two steps. An evaluation may write thousands of samples.
_FILES_MAX = 256


def _add_moved_paths(paths: dict[str, None], source: str, target: str) -> None:
    """For each of the `paths` at or below `source`, adds the matching path under `target`."""
    moved = [each for each in paths if f"{each}{os.sep}".startswith(source + os.sep)]
    paths.update(dict.fromkeys(target + each[len(source) :] for each in moved))


def _locate(target: object) -> tuple[str, Any]:
    """The absolute path or the URL of a path or an open file, and for a URL its fsspec file system.

    The name is empty for a buffer in memory.
    """
    path = target if isinstance(target, (str, os.PathLike)) else getattr(target, "name", None)
    if isinstance(path, (str, os.PathLike)):
        return os.path.abspath(path), None
    if hasattr(target, "fs") and hasattr(target, "full_name"):
        return without_url_secrets(str(target.full_name)), target.fs
    return "", None


class ScriptFiles:
    """Any thread may report to it. Only local rank 0 writes the SaveRecord to the disk."""

    def __init__(self, agent_folder: str) -> None:
        self._agent_folder = agent_folder
        self._pid = os.getpid()  # a forked child, such as a DataLoader's worker, is ignored
        self.info = StartInfo(*read_json(Path(agent_folder, START_INFO)))
        self._record = SaveRecord.read(self.info.record_path)
        self._keeps_record = os.environ.get("LOCAL_RANK") == "0"
        self._lock = threading.RLock()
        self._is_writing_record = False  # the audit hook must ignore that write
        # `begin_training` sets these two, which return the job's step and its *course*, the state
        # of the sync schedule. So `_read_step` is None as long as the script is in its setup.
        self._read_step: Callable[[], int] | None = None
        self._read_course: Callable[[], Course] = dict
        # The step and the course of the checkpoint that the script has read during its setup.
        self.resumed_step = 0
        self.resumed_course: Course | None = None
        self.last: ScriptSave | None = None  # this rank's last checkpoint
        self._store: Any = None  # the file system of its last one in a bucket

        # The rest describes what the script has written in this step, and `end_step` clears it.
        # The dictionaries serve as ordered sets of absolute paths.
        self._model_paths: dict[str, None] = {}  # files with the model or the optimizer
        self._written_paths: dict[str, None] = {}  # any files and new folders
        self._attached: dict[str, None] = {}  # URLs, and older files that the checkpoint needs
        # The sizes of saves into memory. A file of such a size is taken to hold the model.
        self._buffer_sizes: set[int] = set()
        self._open_save: ScriptSave | None = None  # None until the model has been saved
        if self._keeps_record:
            add_audit_hook(self._audit, _EVENTS)

    def begin_training(self, step: Callable[[], int], course: Callable[[], Course]) -> None:
        self._read_step, self._read_course = step, course

    def on_save(self, target: object, has_optimizer: bool) -> None:
        """The script has written its model or its optimizer to that path, file or buffer."""
        if self._read_step is None or self._pid != os.getpid():
            return
        name, store = _locate(target)
        with self._lock:
            if store is not None:  # all machines can read it there
                self._attached[name], self._store = None, store
            elif name:
                self._model_paths[name] = None
            elif hasattr(target, "tell"):
                with contextlib.suppress(OSError):
                    self._buffer_sizes.add(target.tell())
            else:
                return
            # The model and the optimizer may be saved by separate calls.
            has_optimizer |= self._open_save is not None and self._open_save.has_optimizer
            self._open_save = ScriptSave(
                self.info.start, self._read_step(), has_optimizer, [], self._read_course()
            )
            self.flush()

    def attach(self, path: str) -> None:
        """The checkpoint of this step needs an older file or folder, such as the best model."""
        paths = sorted(glob.glob(f"{glob.escape(path)}/*")) if os.path.isdir(path) else [path]
        with self._lock:
            self._attached.update(dict.fromkeys(map(os.path.abspath, filter(stamp_of, paths))))
            self.flush()

    def on_load(self, source: object) -> None:
        """The script loads tensors from that path or file, which may be a checkpoint."""
        name, store = _locate(source)
        if self._read_step is None and name:
            self._on_read(name)
            self._note_resume(*(read_note(name, store) or (0, None)))

    def _on_read(self, path: str) -> None:
        """The script reads a file. Before the first step, that shows from which save it resumes."""
        name = recorded_name(path, self.info.folder)
        if (save := self._record.find(name)) is not None:
            if name in self.info.uncopied:  # another machine lacks it, and would fail to resume
                self.restart(needed=name)
            self._note_resume(save.step, save.course)

    def _note_resume(self, step: int, course: Course | None) -> None:
        if step and step >= self.resumed_step:
            self.resumed_step, self.resumed_course = step, course

    def expected_file(self) -> str | None:
        """The weights of the checkpoint from which a restarted script must resume, if any."""
        last = self._record.last_checkpoint() if self.info.expected_step else None
        if last is None or not (last.has_optimizer and last.files):
            return None
        return os.path.join(self.info.folder, last.files[0])

    def before_write(self, target: object) -> None:
        """Keeps a restarted script from saving its fresh model over the trained one."""
        if self._read_step is not None or self.resumed_step or not self.info.expected_step:
            return
        name, last = _locate(target)[0], self._record.last_checkpoint()
        if name and last and recorded_name(name, self.info.folder) in last.files:
            self._end_without_resume()

    def check_resume(self, has_resumed: bool) -> None:
        """Ends a restarted script that has not resumed, before it overwrites its checkpoint."""
        if has_resumed:
            return
        if self.info.expected_step:
            self._end_without_resume()
        if self._keeps_record and self._record.saves:  # those are of an earlier job
            self._record.is_finished = True
            self._record.write(self.info.record_path)

    def _end_without_resume(self) -> NoReturn:
        if self._keeps_record:
            say(
                f"the script has not resumed from its checkpoint of step {self.info.expected_step} "
                "and would overwrite it, so the job ends. Start it again with the script's option "
                "to resume, as in --resume-arguments=--resume. To start over, remove the checkpoint"
            )
        raise SystemExit(JOB_IS_OVER)  # a restart would do the same

    def end_step(self) -> bool:
        """Closes this step's save. Returns whether the script has written a checkpoint in it."""
        with self._lock:
            self.flush()
            save, self._open_save = self._open_save, None
            if save is not None and self._keeps_record:
                self._write_note(save)
            self._model_paths, self._written_paths, self._buffer_sizes = {}, {}, set()
            self._attached = {}
        # A save of the weights alone does not count if the script also saves its optimizer.
        return save is not None and save == self.last

    def _write_note(self, save: ScriptSave) -> None:
        """Notes the step beside a save that lies outside the working folder."""
        name = next((each for each in save.files if "://" in each or stamp_of(each)), "")
        if "://" in name or os.path.isabs(name):
            write_note(self._record.saves, name, self._store if "://" in name else None)

    def flush(self) -> None:
        """Records the present save if its files have changed.

        A machine may vanish at any time, so this follows each change.
        """
        with self._lock:
            if self._open_save is None:
                return
            files = [recorded_name(each, self.info.folder) for each in self._checkpoint_files()]
            if files == self._open_save.files:
                return
            self._open_save = self._open_save._replace(files=files)
            self._is_writing_record = True
            try:
                # Read the file again, because machines with a shared disk all write it.
                if self._keeps_record:
                    self._record = SaveRecord.read(self.info.record_path)
                self._record.add(self.info.job, self._open_save)
                if self._keeps_record:
                    self._record.write(self.info.record_path)
            finally:
                self._is_writing_record = False
            # The last checkpoint is the newest save with an optimizer, or else the newest save.
            if self._record.last_checkpoint() == self._record.saves[-1]:
                self.last = self._open_save

    def last_path(self) -> str:
        """A path or URL of the last checkpoint, for messages."""
        names = self.last.files if self.last else []
        paths = [os.path.join(self.info.folder, each) for each in names]
        return next(filter(os.path.exists, paths), next((x for x in names if "://" in x), ""))

    def last_names(self) -> list[int]:
        """Hashes of the first few files of `last`, by which ranks compare their file names."""
        return [zlib.crc32(os.fsencode(x)) for x in (self.last.files[:8] if self.last else ())]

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
            for path in self._written_paths:
                size_if_file = stamp_of(path)[:1]  # a stamp is [size, time], or empty
                if self._buffer_sizes.intersection(size_if_file):
                    self._model_paths[path] = None
        # A temporary file that has been moved away says nothing about its folder.
        folders = {os.path.dirname(each) for each in self._model_paths if os.path.lexists(each)}
        # If the folder was made for this checkpoint, all its files count. That includes those of
        # native code, which raises no audit events.
        for folder in folders.intersection(self._written_paths):
            self._written_paths.update(dict.fromkeys(sorted(glob.glob(f"{glob.escape(folder)}/*"))))
        # Files count anywhere below a checkpoint's own folder, and directly in its parent. If the
        # model lies in the working folder, only the files directly in that folder count.
        own_folders = tuple(each + os.sep for each in folders - {self.info.folder})
        folders |= {os.path.dirname(each) for each in folders - {self.info.folder}}

        def belongs(path: str) -> bool:
            # The marker of `weightmesh stop` names the checkpoint to resume from.
            is_marker = os.path.basename(path).startswith(".weightmesh-stopped-")
            return is_marker or os.path.dirname(path) in folders or path.startswith(own_folders)

        others = filter(belongs, self._written_paths)
        return list(dict.fromkeys([*self._model_paths, *others, *self._attached]))

    def _audit(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Python's audit hook.

        It runs before the operation, and an exception would make that fail.
        """
        if self._pid != os.getpid():
            return
        with contextlib.suppress(OSError, TypeError, ValueError):
            path = os.fsdecode(arguments[0])
            if event in _MOVES:
                source = "" if event == "os.symlink" else os.path.abspath(path)
                self.on_write(os.path.abspath(os.fsdecode(arguments[1])), source)
            elif event == "os.mkdir":
                if not os.path.exists(path):
                    self.on_write(os.path.abspath(path))
            else:
                flags = arguments[2]  # "open" has (path, mode, flags)
                is_from_scratch = flags & (os.O_TRUNC | os.O_EXCL)  # unlike a log that grows
                is_read_only = not flags & os.O_ACCMODE
                if is_from_scratch:
                    self.on_write(os.path.abspath(path))
                elif is_read_only and self._read_step is None and self._record.saves:
                    self._on_read(path)

    def on_write(self, path: str, source: str = "") -> None:
        """Notes a new file or folder. `source` is what is moved or copied to `path`, if any."""
        if self._pid != os.getpid():
            return
        with self._lock:
            if self._is_writing_record or self._read_step is None or "__pycache__" in path:
                return
            if source:
                _add_moved_paths(self._model_paths, source, path)
                _add_moved_paths(self._written_paths, source, path)
            self._written_paths[path] = None
            if len(self._written_paths) <= _FILES_MAX:
                return self.flush()
            # Keep the files nearest in time to the save: the first after it, or the last before.
            dropped = path if self._open_save else next(iter(self._written_paths))
            del self._written_paths[dropped]
