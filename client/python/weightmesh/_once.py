"""Lets only one of the trainers of `weightmesh run --local` say what all of them have to say."""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import re
import time

from .launcher import messages

VARIABLE = "WEIGHTMESH_SAID_FOLDER"
# Trainers that say the same within this time say it for the same reason.
SECONDS = 30.0


def kind_of(text: str) -> str:
    """The same for texts that differ only in numbers, such as those in the names of replicas."""
    return hashlib.sha256(re.sub(r"\d[\d.e+-]*", "0", text).encode(errors="replace")).hexdigest()


def say(text: str) -> None:
    """As a line of the launcher, which the script's settings of `logging` cannot hide."""
    if is_news(logging.makeLogRecord({"msg": text})):
        messages.say(text)


def say_exactly(text: str) -> None:
    """As `say`, for a text whose numbers matter, such as the line of a script."""
    if _claim(hashlib.sha256(text.encode(errors="replace")).hexdigest()):
        messages.say(text)


def is_news(record: logging.LogRecord) -> bool:
    """A filter for the logger."""
    return not os.environ.get(VARIABLE) or _claim(kind_of(record.getMessage()))


def _claim(kind: str) -> bool:
    """A file for each kind of text names the trainer that has said it."""
    folder = os.environ.get(VARIABLE)
    if not folder:
        return True
    own = str(os.getpid())
    try:
        with open(os.path.join(folder, kind), "a+") as file:
            fcntl.flock(file, fcntl.LOCK_EX)
            file.seek(0)
            speaker, _, said_at = file.read().partition(" ")
            if speaker not in ("", own) and time.monotonic() < float(said_at) + SECONDS:
                return False
            file.truncate(0)
            file.write(f"{own} {time.monotonic()}")
    except (OSError, ValueError):  # the folder may be hidden from a container
        pass
    return True
