"""The wheel weightmesh-daemon: the programs weightmeshd and weightmeshctl, in its folder bin.

pip makes a command of each function below, which replaces the Python process with that program.
"""

import os
import signal
import sys
from typing import NoReturn


def _become(name: str) -> NoReturn:
    """Executes the program `name` with this process's arguments."""
    # Python ignores these signals, and the program would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    os.execv(os.path.join(os.path.dirname(__file__), "bin", name), [name, *sys.argv[1:]])


def weightmeshd() -> NoReturn:
    _become("weightmeshd")


def weightmeshctl() -> NoReturn:
    _become("weightmeshctl")
