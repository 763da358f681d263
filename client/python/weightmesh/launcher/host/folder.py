"""The temporary folder of one `weightmesh run`, for its keys, its daemon's state and its sockets.

The launcher creates the folder at its start, and removes it at its end. A launcher that is killed
cannot do that, and would leave private keys behind. So each folder is locked while it is in use,
and each new launch removes the user's folders that are no longer locked.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
import shutil
import tempfile
from pathlib import Path

_PREFIX = "weightmesh-run-"
_LOCKED = "locked"  # this file appears when the launcher has locked the folder; it has the boot id
# With a longer TMPDIR, the sockets in the folder would exceed Linux's limit of 107 bytes per path.
_PARENT_BYTES_MAX = 65


class PrivateFolder:
    """A new folder that only its user can enter. It is locked while this process or a fork lives.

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
    """A random id that Linux draws at each boot, so it also differs between machines."""
    return Path("/proc/sys/kernel/random/boot_id").read_text()


def _remove_if_abandoned(path: Path) -> None:
    """Removes the folder of a launch that was killed before it could clean up."""
    with contextlib.suppress(OSError, UnicodeError):
        folder = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW)
        try:
            # On a shared file system the lock of another machine may be invisible. So only a folder
            # with this machine's boot id is judged by its lock.
            if os.fstat(folder).st_uid == os.getuid() and (path / _LOCKED).read_text() == boot_id():
                fcntl.flock(folder, fcntl.LOCK_EX | fcntl.LOCK_NB)  # raises if it is in use
                shutil.rmtree(path)
        finally:
            os.close(folder)
