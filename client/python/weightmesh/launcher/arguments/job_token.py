"""The token: the secret that all machines of one training job share.

The first machine's `weightmesh run` generates it, or the user does with `weightmesh token`. The
other machines get it in a file, in an environment variable or in --join. The job's certificate
authority is derived from it (ctl.py), so whoever has it can join the job.

People copy tokens by hand, so reading one tolerates what editors and shells add around it.
"""

from __future__ import annotations

import hashlib
import os
import re
import secrets

VARIABLE = "WEIGHTMESH_TOKEN"
_BYTES = 32  # 256 random bits
_FILE_BYTES_MAX = 4096  # never read more, in case the user names a wrong, huge file


def unquoted(text: str) -> str:
    """Strips spaces, quotes and a byte order mark, which editors and .env files leave."""
    return text.strip(" \t\r\n\ufeff'\"")


class Token:
    """Only the attribute `digits` reveals the secret. Errors and repr() do not."""

    def __init__(self, text: str, origin: str) -> None:
        """Raises ValueError if `text` is not a token. `origin` names its source in that message."""
        self.digits = unquoted(text).lower()
        if not re.fullmatch(f"[0-9a-f]{{{2 * _BYTES}}}", self.digits):
            raise ValueError(
                f"the token in {origin} is damaged: a token is {2 * _BYTES} hexadecimal digits, "
                f"and this text has {len(self.digits)} characters. Copy it again from the first "
                "machine, or make one for a new job with `weightmesh token`"
            )

    @classmethod
    def draw(cls) -> Token:
        """Generates a new random token."""
        return cls(secrets.token_hex(_BYTES), "the random numbers")

    @classmethod
    def read(cls, path: str) -> Token:
        """Reads a file that holds TOKEN or TOKEN@HOST:PORT. Raises ValueError if that fails."""
        try:
            with open(path, "rb") as file:
                content = file.read(_FILE_BYTES_MAX)
        except OSError as error:
            raise ValueError(
                f"cannot read the token in {path}: {error.strerror}. For a new job, make the file "
                "with `weightmesh token FILE`"
            ) from None
        # As in the daemon, this drops a byte order mark, and every second byte of UTF-16.
        text = content.decode("ascii", errors="ignore").replace("\0", "")
        return cls(text.partition("@")[0], path)

    def run_id(self) -> str:
        """The job's public name. The token cannot be derived from it."""
        return "job-" + hashlib.sha256(f"run id {self.digits}".encode()).hexdigest()[:12]


def remove_from_environment(token: Token | None) -> None:
    """Keeps the token from this process's children. Experiment trackers log a script's variables.

    Programs such as sudo also copy their whole command line into a variable.
    """
    os.environ.pop(VARIABLE, None)
    for name, value in os.environ.items():
        if token is not None and "weightmesh" in value:
            os.environ[name] = re.sub(token.digits, "***", value, flags=re.IGNORECASE)
