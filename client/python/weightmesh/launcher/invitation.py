"""The command that the first machine prints for the others, in `weightmesh run` and `check`.

The others need the job's secret, the *token*. Output often ends up in a log or a notebook, and all
users of a machine can read its command lines. So a token that the launcher has generated takes one
of two ways:

- A terminal shows it, as an environment variable in front of the command.
- Otherwise it goes into a private file, and the command names that file with --token-file.
"""

from __future__ import annotations

import contextlib
import os
import shlex
from pathlib import Path
from typing import NamedTuple
from collections.abc import Mapping, Sequence

from .._base.messages import is_terminal
from .arguments import job_token
from .arguments.job_token import Token
from .host.small_files import read_private, write_private

_STDERR = 2


class TokenHandover(NamedTuple):
    """How the printed command gets the token."""

    advice: str  # for the user
    variables: Mapping[str, str] = {}
    file: str | None = None

    def command(
        self, action: str, words: Sequence[str], variables: Mapping[str, str] | None = None
    ) -> str:
        """`weightmesh ACTION WORDS` with the token and `variables`, quoted for a shell."""
        settings = {**self.variables, **(variables or {})}
        prefix = "".join(f"{name}={shlex.quote(value)} " for name, value in settings.items())
        options = [] if self.file is None else ["--token-file", self.file]
        return prefix + shlex.join(["weightmesh", action, *options, *words])


def of_known_token(file: str | None) -> TokenHandover:
    """For a token that the user has given, in this `file` or else in the environment."""
    if file is None:
        return TokenHandover(f"with the same {job_token.VARIABLE}")
    return TokenHandover("with a copy of the token's file", file=file)


def of_new_token(token: Token, private_folder: Path) -> TokenHandover:
    """For a generated token. Its file goes to `private_folder` if the home folder is unusable."""
    if is_terminal(_STDERR):
        return TokenHandover("keep the token secret", {job_token.VARIABLE: token.digits})
    name = f"{token.run_id()}.token"
    with contextlib.suppress(OSError):
        return of_known_token(_save(token, _lasting_folder() / name))
    return of_known_token(_save(token, private_folder / name))


def _lasting_folder() -> Path:
    """A folder of the user's own. The job, and so its token, can outlive the first machine."""
    state = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    if not os.path.isabs(state):
        raise FileNotFoundError("this user has no home folder")
    folder = Path(state, "weightmesh")
    folder.mkdir(0o700, parents=True, exist_ok=True)
    about = folder.lstat()
    if about.st_uid != os.getuid() or about.st_mode & 0o022:
        raise PermissionError(f"another user could replace a file in {folder}")
    return folder


def _save(token: Token, path: Path) -> str:
    line = f"{token.digits}\n"
    if read_private(path) != line:  # another machine may be reading the file of an earlier call
        write_private(path, line)
    return str(path)
