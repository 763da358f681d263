"""Lets one live process write to a folder that several replicas share.

The holder has made the file with the highest number, and only one process can make a file. It keeps
that file locked, and rewrites it every second. The lock shows at once that the holder has died. The
rewriting serves where locks do not reach other machines, as on some mounts of NFS and Lustre.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import itertools
import math
import os
import socket
import threading
import time
from pathlib import Path
from typing import Callable

_BEAT_SECONDS = 1.0
_FRESH_SECONDS = 3.0  # a holder that has rewritten its file within this time lives
_SILENT_SECONDS = 20.0  # one that does not for so long has died
_POLL_SECONDS = 0.05

_held: set[Claim] = set()


class Claim:
    """A right that at most one object holds, among all with the same folder and name.
    While it is held, a thread calls `on_beat` every second."""

    def __init__(self, folder: Path, name: str, on_beat: Callable[[], object] = list) -> None:
        self._on_beat = on_beat
        self._folder, self._prefix = folder, f".weightmesh-{name}-"
        self._file: int | None = None  # while it is held
        self.number = 0  # of its file, while it is held
        self._released = threading.Event()
        self._heart: threading.Thread | None = None
        self._seen = b""  # in another holder's file
        self._read_at = self._beat_at = -math.inf

    def take(self, ousts: int = 0) -> bool:
        """Returns False if a live process holds it, unless that one has the number `ousts`."""
        self._folder.mkdir(parents=True, exist_ok=True)
        while True:
            numbers = self._numbers()
            newest = max(numbers, default=0)
            if self._is_own(newest):
                for number in numbers - {newest}:
                    self._path(number).unlink(missing_ok=True)
                return True
            self.release()
            with contextlib.suppress(FileNotFoundError, FileExistsError):  # another was faster
                if newest not in (0, ousts) and self._lives(self._path(newest)):
                    return False
                self._hold(newest + 1)

    def is_held(self) -> bool:
        return self._is_own(self.number)

    def wait(self) -> None:
        while not self.take():
            time.sleep(_POLL_SECONDS)

    def release(self) -> None:
        if self._file is not None and self._heart is not None:
            self._released.set()
            self._heart.join()
            if self.is_held():
                self._path(self.number).unlink(missing_ok=True)
            self.forget()

    def forget(self) -> None:
        """In a fork this leaves the right with the parent."""
        if self._file is not None:
            os.close(self._file)
        self._file = None
        _held.discard(self)

    def _path(self, number: int) -> Path:
        return self._folder / f"{self._prefix}{number}"

    def _numbers(self) -> set[int]:
        ends = (path.name[len(self._prefix) :] for path in self._folder.glob(f"{self._prefix}*"))
        return {int(end) for end in ends if end.isdecimal()}

    def _is_own(self, number: int) -> bool:
        try:
            file = self._file
            return file is not None and os.path.samestat(os.fstat(file), self._path(number).stat())
        except OSError:  # the file was removed
            return False

    def _hold(self, number: int) -> None:
        file = os.open(self._path(number), os.O_RDWR | os.O_CREAT | os.O_EXCL, 0o666)
        self._file, self.number, self._released = file, number, threading.Event()
        _held.add(self)
        try:
            fcntl.flock(file, fcntl.LOCK_EX)
            locker = lock_domain(self._folder)
        except OSError:  # this file system has no locks
            locker = b"none"
        _beat(file, locker, 0)
        self._heart = threading.Thread(target=self._keep_beating, args=(file, locker), daemon=True)
        self._heart.start()

    def _keep_beating(self, file: int, locker: bytes) -> None:
        for count in itertools.count(1):
            if self._released.wait(_BEAT_SECONDS):
                return
            _beat(file, locker, count)
            self._on_beat()

    def _lives(self, path: Path) -> bool:
        """Whether the process lives that has made the file."""
        began = time.monotonic()
        while True:
            with open(path, "rb") as file:
                text = file.read()  # first, because a holder locks before it writes
                try:
                    fcntl.flock(file, fcntl.LOCK_SH | fcntl.LOCK_NB)
                    if text.startswith(lock_domain(self._folder)):
                        return False
                except BlockingIOError:
                    return True
                except OSError:  # this file system has no locks
                    pass
            if text != self._seen:
                self._seen, self._beat_at = text, self._read_at
            now = self._read_at = time.monotonic()
            if now < self._beat_at + _FRESH_SECONDS:
                return True
            if now > began + _SILENT_SECONDS:
                return False
            time.sleep(_POLL_SECONDS)


def lock_domain(folder: Path) -> bytes:
    """Equal for processes that surely see each other's locks in `folder`. Two mounts of FUSE on one
    machine do not, and have different devices."""
    return b"%d@%s" % (folder.stat().st_dev, _machine())


def _machine() -> bytes:
    try:
        return Path("/proc/sys/kernel/random/boot_id").read_bytes().strip()
    except OSError:
        return socket.gethostname().encode()


def _beat(file: int, locker: bytes, count: int) -> None:
    with contextlib.suppress(OSError):  # a full disk shows when the script writes
        os.pwrite(file, b"%s %d %d\n" % (locker, os.getpid(), count), 0)
        os.close(os.dup(file))  # NFS sends the data at each close


@atexit.register
def _release_all() -> None:
    for claim in list(_held):
        claim.release()


def _forget_all() -> None:
    """A worker of a data loader would otherwise keep the lock of a trainer that has died."""
    for claim in list(_held):
        claim.forget()


os.register_at_fork(after_in_child=_forget_all)
