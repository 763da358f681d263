"""Atomically replaces a checkpoint file or folder on a disk that several writers may share.

The new content is first written to a *draft*, a hidden temporary file or folder next to the target,
and then renamed into place. A crash at any point leaves either the old or the new checkpoint.
upload.py does the same for object stores.
"""

from __future__ import annotations

import contextlib
import errno
import os
import re
import secrets
import shutil
import time
import zlib
from pathlib import Path
from typing import Callable

from .._base.folder import FolderLock, is_locked, lock, lock_domain
from .._base.permissions import Permissions, create_file

# How long to wait for the writer lock before taking it by force. Its holder may be suspended.
_LOCK_WAIT_SECONDS_MAX = 30
# Some network file systems do not show the locks of other machines. So the draft of another machine
# counts as abandoned only if it has not changed for this long.
_DRAFT_IDLE_SECONDS_MAX = 600
_HOLDER = ".holder"  # the file inside a draft folder that its writer keeps locked


class Draft:
    """The next content of `path`. Call `write`, or fill the folder at `location`, then `commit`.

    A file is opened once, written sequentially and closed before it is renamed, because FUSE mounts
    of buckets support nothing else.

    A folder cannot be replaced atomically, so `path` becomes a symbolic link to the folder.

    The writer keeps its draft locked. Each new Draft removes the drafts of writers that have died.

    `permissions` returns those that the new content must have, or None for the defaults. It is
    asked again at the commit, because the user may change the original during a long write.

    Always call `close` at the end, also after `commit`.
    """

    def __init__(
        self, path: Path, permissions: Callable[[], Permissions | None], is_folder: bool = False
    ) -> None:
        self._path = path
        self._permissions = permissions
        self._is_folder = is_folder
        make_folders(path.parent)
        self.location = _draft_name(path)
        with writer_lock(path):
            _remove_abandoned_drafts(path)
            if is_folder:
                # The files in it have default permissions at first, so it is closed until `commit`.
                self.location.mkdir(0o777 if permissions() is None else 0o700)
                self._file = create_file(self.location / _HOLDER, None)
            else:
                self._file = create_file(self.location, permissions())
            lock(self._file.fileno())

    def write(self, data: bytes) -> int:
        return self._file.write(data)

    def flush(self) -> None:
        self._file.flush()

    def commit(self, may_replace: Callable[[], bool]) -> bool:
        """Moves the draft to `path` if may_replace() returns True, and returns whether it did.

        The check and the rename happen under the writer lock. For a folder, the caller must have
        fsynced the files in it.
        """
        self._file.flush()
        if (permissions := self._permissions()) is not None:
            permissions.apply(self.location if self._is_folder else self._file.fileno())
        os.fsync(self._file.fileno())
        if self._is_folder:
            _sync_folder(self.location)
        with writer_lock(self._path):
            self._file.close()
            now = time.time()
            # Set the time from our own clock. A file system's is coarse, or is that of a server.
            with contextlib.suppress(OSError):
                os.utime(self.location, (now, now))
            if not may_replace():
                return False
            if self._is_folder:
                self._link()
            else:
                os.replace(self.location, self._path)
                _sync_folder(self._path.parent)
        return True

    def close(self) -> None:
        """Removes the draft if it was not committed, and else the folder that it has replaced."""
        with contextlib.suppress(OSError):  # a write has failed already
            self._file.close()
        _remove(self.location)

    def _link(self) -> None:
        """Gives the draft folder its final name, and points the symbolic link `path` at it.

        The two temporary links have draft names. If the writer dies in here, they lead the next
        writer's clean-up to the folders that are left over.
        """
        path, aside = self._path, _aside_name(self._path)
        earlier = _linked_folder(path, path)
        folder = path.with_name(f"{path.name}.shards-{secrets.token_hex(8)}")
        link, link_to_earlier = _draft_name(path), _draft_name(path)
        link.symlink_to(folder.name)
        if earlier is not None:
            link_to_earlier.symlink_to(earlier.name)
        self.location.rename(folder)
        if path.is_dir() and not path.is_symlink():  # a real folder, as after `cp -L`
            _remove(aside)
            path.rename(aside)
        os.replace(link, path)
        _sync_folder(path.parent)
        with contextlib.suppress(OSError):
            # Give the replaced folder the draft's name, so that `close` removes it.
            (earlier or aside).rename(self.location)
        _remove(link_to_earlier)


def find_folder(path: Path) -> Path | None:
    """The real location of the checkpoint folder at `path`, or None if there is none."""
    for location in path, _aside_name(path):
        if os.path.lexists(location):
            return Path(os.path.realpath(location))
    return None


def remove_committed(path: Path) -> None:
    """Removes the file or folder that a Draft has put at `path`."""
    with contextlib.suppress(OSError):  # another process was faster
        folder = _linked_folder(path, path)
        _remove(path)
        if folder is not None:
            _remove(folder)


def _draft_name(path: Path) -> Path:
    return path.with_name(f".{path.name}.draft-{_domain(path)}-{secrets.token_hex(6)}")


def _aside_name(path: Path) -> Path:
    """Where a real folder at `path` waits while a symbolic link replaces it."""
    return path.with_name(f".{path.name}.replaced")


def _linked_folder(link: Path, path: Path) -> Path | None:
    """The target of `link`, if that is a folder which a Draft has made for `path`."""
    name = os.readlink(link) if link.is_symlink() else ""
    is_own = re.fullmatch(rf"{re.escape(path.name)}\.shards-[0-9a-f]{{16}}", name)
    return path.with_name(name) if is_own else None


def _domain(path: Path) -> str:
    """A tag for draft names. It is equal for writers that can see each other's file locks."""
    return f"{zlib.crc32(lock_domain(path.parent)):08x}"


def _remove_abandoned_drafts(path: Path) -> None:
    """Removes the drafts for `path` whose writers have died, and the folders that they link to."""
    pattern = re.compile(rf"\.{re.escape(path.name)}\.draft-([0-9a-f]{{8}})-[0-9a-f]{{12}}")
    for draft in path.parent.iterdir():
        match = pattern.fullmatch(draft.name)
        with contextlib.suppress(OSError):  # its writer has just removed it, or is another user
            if match and _is_abandoned(draft, is_local=match[1] == _domain(path)):
                folder = _linked_folder(draft, path)
                # Keep the folder if it is the present checkpoint.
                if folder is not None and folder != _linked_folder(path, path):
                    _remove(folder)
                _remove(draft)


def _is_abandoned(draft: Path, is_local: bool) -> bool:
    """Whether the draft's writer has died. `is_local` says that its lock would be visible here."""
    if draft.is_symlink():  # exists only while its writer holds the lock of the path
        return is_local or time.time() - draft.lstat().st_mtime > _DRAFT_IDLE_SECONDS_MAX
    is_held = is_locked(draft / _HOLDER if draft.is_dir() else draft)  # None: it cannot be known
    if is_held:
        return False
    # A missing lock proves the death only where locks are visible. Otherwise the age decides.
    if is_held is False and is_local:
        return True
    files = [draft, *draft.iterdir()] if draft.is_dir() else [draft]
    return time.time() - max(file.stat().st_mtime for file in files) > _DRAFT_IDLE_SECONDS_MAX


def writer_lock(path: Path) -> contextlib.AbstractContextManager[None]:
    """The lock that keeps the other writers of `path` out."""
    return FolderLock(path.parent, f"{path.name}.turn").held(_LOCK_WAIT_SECONDS_MAX)


def make_folders(folder: Path) -> None:
    """Like `mkdir -p`, but each new folder is fsynced so that it survives a power loss."""
    if not folder.is_dir():
        make_folders(folder.parent)
        folder.mkdir(exist_ok=True)
        _sync_folder(folder.parent)


def _sync_folder(folder: Path) -> None:
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    except OSError as error:
        if error.errno not in (errno.EINVAL, errno.ENOTSUP):  # not all file systems can
            raise
    finally:
        os.close(descriptor)


def _remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path, ignore_errors=True)
    else:
        with contextlib.suppress(OSError):
            path.unlink()
