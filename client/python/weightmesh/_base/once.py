"""Prints a message only once, when all copies of a script on one machine would print it.

`weightmesh run --local N` starts N copies, the *trainers*, on one terminal, and most warnings
concern all of them. So the launcher gives its trainers a shared folder. A file in it for each
*kind* of message records which trainer has printed that kind last, and when. Without the folder
every message is printed.
"""

from __future__ import annotations

import fcntl
import hashlib
import logging
import os
import re
import time

from . import messages

VARIABLE = "WEIGHTMESH_SAID_FOLDER"  # names that folder
# Equal messages of different trainers within this time count as duplicates. It covers trainers that
# start at different speeds; a much longer time would hide a new occurrence.
SECONDS = 30.0


def kind_of(text: str) -> str:
    """A message's kind: a hash that ignores numbers, such as those in the trainers' names."""
    return hashlib.sha256(re.sub(r"\d[\d.e+-]*", "0", text).encode(errors="replace")).hexdigest()


def say(text: str) -> None:
    """Prints a line like the launcher's own, which the script's logging settings cannot hide."""
    if is_news(logging.makeLogRecord({"msg": text})):
        messages.say(text)


def say_exactly(text: str) -> None:
    """Like `say`, but texts with different numbers, such as line numbers, are not duplicates."""
    if _claim(hashlib.sha256(text.encode(errors="replace")).hexdigest()):
        messages.say(text)


def is_news(record: logging.LogRecord) -> bool:
    """A logging filter that drops what another trainer has just logged."""
    return not os.environ.get(VARIABLE) or _claim(kind_of(record.getMessage()))


def _claim(kind: str) -> bool:
    """Returns False if another trainer has printed this kind recently. Otherwise claims it."""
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
