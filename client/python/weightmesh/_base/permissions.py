"""Makes a file that replaces or copies another one as private as that original.

Checkpoints are replaced by a rename, so the new file would otherwise get the default permissions.
`Permissions.of` reads those of the original. The new file is created for its owner alone, and then
gets them, so nobody else can open it in between.

Whatever cannot be reproduced, such as a group that the writer is not in, makes the new file more
private and never less.
"""

from __future__ import annotations

import contextlib
import functools
import os
import stat
from pathlib import Path
from typing import IO, NamedTuple

_ACL = "system.posix_acl_access"  # the extended attribute with a file's access control list
_OWNER = 0o700
_UNCHANGED = -1  # for os.chown


class Permissions(NamedTuple):
    """Who may use a file or a folder."""

    mode: int
    user: int = _UNCHANGED
    group: int = _UNCHANGED
    acl: bytes = b""

    @staticmethod
    def of(path: Path) -> Permissions | None:
        """None if `path` is missing, or if a stranger has put it into a folder such as /tmp."""
        try:
            about = path.stat()
            if about.st_uid != os.geteuid() and path.parent.stat().st_mode & stat.S_ISVTX:
                return None
        except OSError:
            return None
        acl = b""
        with contextlib.suppress(OSError):  # it has none, or the file system has no ACLs
            acl = os.getxattr(path, _ACL)
        mode = stat.S_IMODE(about.st_mode)
        # We must be able to fill a new folder. Only for a folder do the special bits matter.
        mode = mode | _OWNER if stat.S_ISDIR(about.st_mode) else mode & 0o777
        return Permissions(mode, about.st_uid, about.st_gid, acl)

    def for_owner_only(self) -> Permissions:
        return Permissions(self.mode & _OWNER, self.user)

    def for_any_group(self) -> Permissions:
        """What is safe to grant if the new file has another group, and no ACL."""
        if self.acl:  # it may shut out users whom the mode would admit
            return self.for_owner_only()
        common = self.mode >> 3 & self.mode & 0o7
        return Permissions(self.mode & (_OWNER | stat.S_ISVTX) | common << 3 | common, self.user)

    def apply(self, target: Path | int) -> None:
        """Gives them to a path or an open file. FAT and mounted buckets have none, and refuse."""
        with contextlib.suppress(OSError):
            os.chmod(target, self.mode & _OWNER)
        with contextlib.suppress(OSError):  # a new file inherits the default ACL of its folder
            os.removexattr(target, _ACL)
        mode = self.mode
        try:
            os.chown(target, _UNCHANGED, self.group)
            if self.acl:
                os.setxattr(target, _ACL, self.acl)
        except OSError:
            mode = self.for_any_group().mode
        with contextlib.suppress(OSError):
            os.chmod(target, mode)
            os.chown(target, self.user, _UNCHANGED)  # only root can, and must not shut out the user


PRIVATE_FILE, PRIVATE_FOLDER = Permissions(0o600), Permissions(_OWNER)


def narrowest(*choices: Permissions | None) -> Permissions | None:
    """Permissions that grant no more than any of the `choices`. None stands for no demand."""

    def both(first: Permissions, second: Permissions) -> Permissions:
        if (first.group, first.acl) != (second.group, second.acl):
            first, second = first.for_any_group(), second.for_any_group()
        # Where the two have different ACLs, neither has one any more.
        return first._replace(mode=first.mode & (second.mode | _OWNER))

    given = [each for each in choices if each is not None]
    return functools.reduce(both, given) if given else None


def create_file(path: Path, permissions: Permissions | None) -> IO[bytes]:
    """Opens a new file for writing, and never an existing one. None: the default permissions."""
    opener = functools.partial(os.open, mode=0o666 if permissions is None else 0o600)
    file = open(path, "xb", opener=opener)  # noqa: SIM115
    if permissions is not None:
        permissions.apply(file.fileno())
    return file


def create_folder(path: Path, permissions: Permissions | None) -> None:
    """Makes a folder unless it exists. None: the default permissions."""
    with contextlib.suppress(FileExistsError):
        path.mkdir(0o777 if permissions is None else _OWNER)
        if permissions is not None:
            permissions.apply(path)
