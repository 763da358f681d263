"""What a rank tells the user, and where in the script it is."""

from __future__ import annotations

import functools
import os
import sys
import traceback
from pathlib import Path
from typing import Any, NoReturn

import torch

from .. import _once

_OURS = tuple(f"{each}/" for each in (Path(__file__).parents[1], Path(torch.__file__).parent))
_LIBRARY_MARKS = "-packages/", os.path.dirname(os.__file__), "<frozen "
PORT_ADVICE = "port the script as client/docs/from-ddp.md shows"


class Refusal(SystemExit):
    """No `except Exception` of a script hides it."""

    has_happened = False


def tell(text: str) -> None:
    """Once for each launcher."""
    if os.environ.get("LOCAL_RANK") == "0":
        _once.say(text)


def refuse(cause: str, cure: str) -> NoReturn:
    Refusal.has_happened = True
    raise Refusal(f"weightmesh: --ddp cannot run this script: {cause} ({Site()}). {cure}")


class Site:
    """The callers outside PyTorch and this package, the innermost first."""

    def __init__(self) -> None:
        self.calls = tuple(
            (frame.f_code.co_filename, line, frame.f_code.co_name)
            for frame, line in traceback.walk_stack(sys._getframe())
            if not frame.f_code.co_filename.startswith(_OURS)
        )

    @property
    def functions(self) -> list[str]:
        return [name for _, _, name in self.calls]

    def __str__(self) -> str:
        return _describe(self.calls)


@functools.lru_cache(1024)
def _describe(calls: Any) -> str:
    """A framework has many places below one line of the script."""
    if not calls:
        return "the script's end"
    own = (k for k, call in enumerate(calls) if not any(x in call[0] for x in _LIBRARY_MARKS))
    depth = next(own, 0)
    file, line, _ = calls[depth]
    inner = [name for file, _, name in calls[:depth] if "util" not in file and name != "wrapper"]
    return f"{os.path.basename(file)}:{line}" + (f", in {inner[0]}" if inner else "")
