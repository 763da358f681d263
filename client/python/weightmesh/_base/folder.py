"""A lock, and small JSON files, for a folder that processes on several machines may share.

The machines of a training job use the lock to choose which one writes checkpoints there. flock
alone is not enough, because some mounts of NFS and Lustre do not show locks to other machines. So
the lock is a series of numbered files, `.weightmesh-NAME-1`, `-2` and so on. The holder is the
process that created the file with the highest number, and exclusive creation lets only one succeed.

The holder keeps its file locked with flock, and also rewrites it every second as a heartbeat. Where
flock works, it shows at once that the holder has died. Elsewhere the missing heartbeat does.

`take` tries once, and `held` waits. Either is followed by `release`, which also runs at the exit.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import glob
import itertools
import json
import math
import os
import socket
import threading
import time
from pathlib import Path
from typing import Any, Callable
from collections.abc import Iterator

from .permissions import Permissions, create_file

_BEAT_SECONDS = 1.0  # the interval of the heartbeat
# A holder whose heartbeat was seen this recently counts as alive without a new wait.
_FRESH_SECONDS = 3.0
# A holder without a heartbeat for this long counts as dead. It is long, because network file
# systems cache reads, and a wrong verdict would create a second writer.
_SILENT_SECONDS = 20.0
_POLL_SECONDS = 0.05  # between two checks of a held lock; each one lists the folder

_held: set[FolderLock] = set()  # the locks that this process holds


class FolderLock:
    """A lock that at most one object holds, among all with the same folder and name.

    Its states are:

    - Free: `_file` is None.
    - Held: its file has the highest number. A thread calls `on_beat` every second.
    - Preempted: another holder has removed its file. `_file` stays open until `take` or `release`.
    """

    def __init__(
        self, folder: Path, name: str, on_beat: Callable[[], object] = lambda: None
    ) -> None:
        self._on_beat = on_beat
        self._folder, self._prefix = folder, f".weightmesh-{name}-"
        self._file: int | None = None  # while it is held
        self.number = 0  # of its file, while it is held
        self._released = threading.Event()
        self._heartbeat: threading.Thread | None = None
        # What `_lives` has seen of another holder's heartbeat. It is kept between calls, so that
        # a holder that was seen alive a moment ago needs no new wait.
        self._other_content = b""
        self._other_read_at = -math.inf
        self._other_beat_at = -math.inf  # the earliest time at which the content may have changed

    def take(self, preempts: int = 0) -> bool:
        """Takes the lock, or returns False if a live process holds it.

        If the holder's file has the number `preempts`, the lock is taken from it by force.
        """
        self._folder.mkdir(parents=True, exist_ok=True)
        has_just_created = False  # our file, if we have one, is from this call
        # Each pass creates a file, and the next pass confirms that it is still the newest.
        while True:
            numbers = self._numbers()
            newest = max(numbers, default=0)
            # A holder that has just released looks dead, and another one may have come since, with
            # a lower number. So a new file counts only if no older one is locked.
            older = map(self._path, numbers - {newest, preempts})
            if self._is_own(newest) and not (has_just_created and any(map(is_locked, older))):
                for number in numbers - {newest}:
                    self._path(number).unlink(missing_ok=True)
                return True
            has_just_created = True
            self.release()
            with contextlib.suppress(FileNotFoundError, FileExistsError):  # another was faster
                # With 0 there is no file, and so no holder.
                if newest not in (0, preempts) and self._lives(self._path(newest)):
                    return False
                self._hold(newest + 1)

    def is_held(self) -> bool:
        return self._is_own(self.number)

    @contextlib.contextmanager
    def held(self, wait_seconds_max: float = math.inf) -> Iterator[None]:
        """Holds the lock for the block. After `wait_seconds_max` it is taken by force."""
        end = time.monotonic() + wait_seconds_max
        try:
            while True:
                is_overdue = time.monotonic() > end
                preempts = max(self._numbers(), default=0) if is_overdue else 0
                if self.take(preempts):
                    break
                time.sleep(_POLL_SECONDS)
            yield
        finally:
            self.release()

    def release(self) -> None:
        """Stops the heartbeat, and removes our file. It does nothing if the lock is free."""
        if self._file is not None:
            self._released.set()
            if self._heartbeat is not None and self._heartbeat.is_alive():
                self._heartbeat.join()
            if self.is_held():
                self._path(self.number).unlink(missing_ok=True)
            self.forget()

    def forget(self) -> None:
        """Closes the file without removing it. In a forked child the parent keeps the lock."""
        if self._file is not None:
            os.close(self._file)
        self._file = None
        _held.discard(self)

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._prefix}{number}"

    def _numbers(self) -> set[int]:
        """The numbers of this lock's files in the folder."""
        paths = self._folder.glob(f"{glob.escape(self._prefix)}*")
        ends = (path.name[len(self._prefix) :] for path in paths)
        return {int(end) for end in ends if end.isdecimal()}

    def _is_own(self, number: int) -> bool:
        """Whether the file with this number is the very one that we have open."""
        try:
            file = self._file
            return file is not None and os.path.samestat(os.fstat(file), self._path(number).stat())
        except OSError:  # the file was removed
            return False

    def _hold(self, number: int) -> None:
        """Creates the file, and starts its heartbeat. Raises FileExistsError if another has it."""
        file = os.open(self._path(number), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
        self._file, self.number = file, number
        self._released = threading.Event()
        _held.add(self)
        locker = lock_domain(self._folder) if lock(file) else b"none"
        _beat(file, locker, 0)
        self._heartbeat = threading.Thread(
            target=self._keep_beating, args=(file, locker), daemon=True
        )
        with contextlib.suppress(RuntimeError):  # Python may start no thread during its exit
            self._heartbeat.start()

    def _keep_beating(self, file: int, locker: bytes) -> None:
        for count in itertools.count(1):
            if self._released.wait(_BEAT_SECONDS):
                return
            _beat(file, locker, count)
            self._on_beat()

    def _lives(self, path: Path) -> bool:
        """Whether the file's holder is alive. Without locks this waits for its next heartbeat."""
        began = time.monotonic()
        while True:
            text = path.read_bytes()  # first, because a holder locks before it writes
            is_held = is_locked(path)
            if is_held:
                return True
            # If we would see the holder's flock, then its absence proves that the holder is dead.
            if is_held is False and text.startswith(lock_domain(self._folder)):
                return False
            if text != self._other_content:
                # The file has changed at some time since our previous read.
                self._other_content, self._other_beat_at = text, self._other_read_at
            now = self._other_read_at = time.monotonic()
            if now < self._other_beat_at + _FRESH_SECONDS:
                return True
            if now > began + _SILENT_SECONDS:
                return False
            time.sleep(_POLL_SECONDS)


def lock(file: int) -> bool:
    """Locks a new file until it is closed. False if the file system has no locks."""
    with contextlib.suppress(OSError):
        fcntl.flock(file, fcntl.LOCK_EX)
        return True
    return False


def is_locked(path: Path) -> bool | None:
    """Whether some process has the file locked. None if that cannot be known, as without locks."""
    try:
        with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
            fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
    except OSError as error:
        return True if isinstance(error, BlockingIOError) else None
    return False


def write_json(path: Path, value: object, holder: int = 0) -> None:
    """Atomically replaces a small JSON file. Concurrent writers must pass different `holder`s."""
    draft = path.with_name(f"{path.name}.{holder}")
    draft.unlink(missing_ok=True)
    with create_file(draft, Permissions.of(path)) as file:
        file.write(json.dumps(value).encode())
    draft.replace(path)


def read_json(path: Path) -> Any:
    """The file's value, or None if it is missing or damaged."""
    with contextlib.suppress(FileNotFoundError, ValueError):
        return json.loads(path.read_text())


def lock_domain(folder: Path) -> bytes:
    """A name that is equal for processes that surely see each other's locks in `folder`.

    It includes the device, because two mounts of FUSE on one machine do not share their locks.
    """
    return b"%d@%s" % (folder.stat().st_dev, machine())


def machine() -> bytes:
    """Identifies the running kernel, which all containers on a machine share."""
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    except OSError:
        return socket.gethostname().encode()


def _beat(file: int, locker: bytes, count: int) -> None:
    """Writes one heartbeat. `locker` is the holder's lock_domain, or b"none" without flock."""
    with contextlib.suppress(OSError):  # a full disk shows when the script writes
        os.pwrite(file, b"%s %d %d\n" % (locker, os.getpid(), count), 0)
        os.close(os.dup(file))  # NFS sends the data at each close


@atexit.register
def _release_all() -> None:
    for each in list(_held):
        each.release()


def _forget_all() -> None:
    """Runs in a forked child. A data loader's worker must not keep a dead parent's lock."""
    for each in list(_held):
        each.forget()


os.register_at_fork(after_in_child=_forget_all)


def local_folders() -> list[Path]:
    """The local folders where a file can be left for the next start, the preferred one first."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "weightmesh")
    try:
        return [Path.cwd(), cache]
    except OSError:
        return [cache]
