"""The programs weightmeshd and weightmeshctl in the folder bin, and their commands."""

import os
import signal
import sys
from typing import NoReturn


def _become(name: str) -> NoReturn:
    for number in (signal.SIGPIPE, signal.SIGXFSZ):  # Python ignores them
        signal.signal(number, signal.SIG_DFL)
    os.execv(os.path.join(os.path.dirname(__file__), "bin", name), [name, *sys.argv[1:]])


def weightmeshd() -> NoReturn:
    _become("weightmeshd")


def weightmeshctl() -> NoReturn:
    _become("weightmeshctl")
