"""The temporary folder that holds the keys, the daemon's state and the sockets of one launch."""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
from pathlib import Path

_PREFIX = "weightmesh-run-"
_LOCKED = "locked"  # this file appears when the launcher has locked the folder
# With a longer TMPDIR, the sockets in the folder would exceed Linux's limit of 107 bytes per path.
_PARENT_BYTES_MAX = 65


class PrivateFolder:
    """Only its user can enter it. It stays locked while this process or a fork of it lives.

    The lock keeps systemd-tmpfiles from cleaning it, and shows a later launch which folders are
    abandoned.
    """

    def __init__(self) -> None:
        parent = tempfile.gettempdir()
        if len(os.fsencode(parent)) > _PARENT_BYTES_MAX:
            parent = "/tmp"
        for earlier in Path(parent).glob(f"{_PREFIX}*"):
            _remove_if_abandoned(earlier)
        self.path = Path(tempfile.mkdtemp(prefix=_PREFIX, dir=parent))
        self._lock = os.open(self.path, os.O_RDONLY | os.O_DIRECTORY)
        with contextlib.suppress(OSError):  # some file systems have no locks
            fcntl.flock(self._lock, fcntl.LOCK_EX)
            (self.path / _LOCKED).write_text(boot_id())

    def remove(self) -> None:
        shutil.rmtree(self.path, ignore_errors=True)


def boot_id() -> str:
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def _remove_if_abandoned(path: Path) -> None:
    """Removes the folder of a launch that was killed before it could clean up."""
    with contextlib.suppress(OSError, UnicodeError):
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            # On a shared file system the lock of another machine may be invisible.
            if os.fstat(folder).st_uid == os.getuid() and (path / _LOCKED).read_text() == boot_id():
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)
                shutil.rmtree(path)
        finally:
            os.close(folder)
