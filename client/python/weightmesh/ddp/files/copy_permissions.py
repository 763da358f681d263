"""Makes the copy of a checkpoint on another machine as private as its original.

Under `weightmesh run --ddp` the *source* machine sends its checkpoint's files to those that lack
them. It calls `describe`, and each receiver makes a CopyPermissions from the result. Three things
that protect a file do not carry over by themselves:

- A group's number may mean other users there, so groups are matched by their names.
- The same holds for the users in an ACL. The copy of such a file is for its owner alone.
- A folder above the file may keep others out on the source, and not on the receiver. That copy is
  for its owner alone, too.
"""

from __future__ import annotations

import contextlib
import grp
import os
from pathlib import Path
from typing import Any, NamedTuple
from collections.abc import Iterable

from ..._base.permissions import PRIVATE_FILE, Permissions, create_folder, narrowest

# By the name of a file or folder: the fields of an _Original, which are JSON.
Description = dict[str, list[Any]]


class _Original(NamedTuple):
    mode: int
    group: str  # its name; empty if it has none
    is_shielded: bool  # a folder above it keeps some users out


def describe(names: Iterable[str]) -> Description:
    """On the source: the permissions of these files, and of the folders in their names."""
    paths = {each for path in map(Path, names) for each in (path, *path.parents)}
    description = {}
    for path in paths:
        if (found := Permissions.of(path)) is not None:
            group = ""
            with contextlib.suppress(KeyError):
                group = grp.getgrgid(found.group).gr_name
            mode = found.for_owner_only().mode if found.acl else found.mode
            above = map(Permissions.of, path.resolve().parents)
            # The group or the others may be unable to pass, and an ACL may exclude anybody.
            is_shielded = any(x and (x.mode & 0o011 != 0o011 or x.acl) for x in above)
            description[str(path)] = list(_Original(mode, group, is_shielded))
    return description


class CopyPermissions:
    """The receiver's side. The names are those that the source has described."""

    def __init__(self, description: Description) -> None:
        self._originals = {name: _Original(*each) for name, each in description.items()}

    def make_folders(self, name: str) -> None:
        """Creates the missing folders of a file, like those of its original."""
        for folder in reversed(Path(name).parents):
            if not folder.is_dir():
                create_folder(folder, self._translate(folder))

    def of_file(self, name: str) -> Permissions:
        """A file that the copy replaces may be even more private, and then the copy is, too."""
        path = Path(name)
        sent = self._translate(path) or PRIVATE_FILE
        return narrowest(sent, Permissions.of(path)) or sent

    def _translate(self, path: Path) -> Permissions | None:
        if (original := self._originals.get(str(path))) is None:
            return None
        permissions = Permissions(original.mode)
        if original.is_shielded and not any(map(_is_closed, path.resolve().parents)):
            return permissions.for_owner_only()
        try:
            return permissions._replace(group=grp.getgrnam(original.group).gr_gid)
        except KeyError:
            return permissions.for_any_group()


def _is_closed(folder: Path) -> bool:
    """Whether only this user can enter the folder."""
    about = folder.stat()
    return about.st_uid == os.geteuid() and not about.st_mode & 0o011
