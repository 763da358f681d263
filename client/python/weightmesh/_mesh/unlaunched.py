"""Prints one line of advice instead of a traceback if a script runs without `weightmesh run`.

That command gives the script the name of its training run. Without a name, weightmesh.Mesh raises
ValueError. That is a common first mistake, and a traceback would hide the fix. So Mesh passes the
error to `shorten` before it raises it.
"""

from __future__ import annotations

import os
import shlex
import sys
from types import TracebackType

_LINE = "_weightmesh_line"  # the attribute of an exception that holds its advice
_has_hook = False  # the hook is installed only once


def shorten(error: ValueError) -> None:
    """Installs a sys.excepthook that prints advice for `error`. A script can still catch it."""
    global _has_hook
    words = getattr(sys, "argv", None) or [""]
    if not os.path.isfile(words[0]):  # an interactive session, or `python -c`
        return
    setattr(error, _LINE, _advice(words) or str(error))
    if _has_hook:
        return
    _has_hook = True
    usual = sys.excepthook

    def hook(kind: type[BaseException], value: BaseException, frames: TracebackType | None) -> None:
        if hasattr(value, _LINE):
            print(f"weightmesh: {getattr(value, _LINE)}", file=sys.stderr)
        else:
            usual(kind, value, frames)

    sys.excepthook = hook


def _advice(words: list[str]) -> str:
    """The advice, with the script's own command line, which is in `words`.

    It is empty in a Slurm array and under torchrun, where the error has its own advice.
    """
    if os.environ.get("SLURM_ARRAY_JOB_ID") or os.environ.get("TORCHELASTIC_RUN_ID"):
        return ""
    module = getattr(getattr(sys.modules.get("__main__"), "__spec__", None), "name", "")
    command = words
    if module:  # the script was started with `python -m`
        command = ["-m", module.rpartition(".__main__")[0] or module, *words[1:]]
    return (
        f"start this script with `weightmesh run --local 2 {shlex.join(command)}`, or give Mesh a "
        "run_id if you run the daemon yourself"
    )
