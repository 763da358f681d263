"""CallSite: the line of the user's script that has led to the current call of a hook.

Messages name that line. Ranks also compare its `id`, to see whether they are at the same place.

The hooks are the functions of PyTorch that `weightmesh run --ddp` replaces, such as collectives.
"""

from __future__ import annotations

import functools
import os
import sys
import zlib
from pathlib import Path
from typing import NamedTuple

import torch

# Frames in these folders, those of weightmesh and PyTorch, are left out.
_HIDDEN = tuple(f"{each}/" for each in (Path(__file__).parents[2], Path(torch.__file__).parent))
# A path with one of these parts belongs to an installed package or to the standard library.
_LIBRARY_MARKS = "-packages/", os.path.dirname(os.__file__), "<frozen "
_DATACLASS_INIT = "<string>", "__init__"  # the file and function of a generated constructor


def is_hidden(file: str) -> bool:
    return file.startswith(_HIDDEN)


class Frame(NamedTuple):
    file: str
    line: int
    function: str

    @property
    def is_in_library(self) -> bool:
        return any(mark in self.file for mark in _LIBRARY_MARKS)


class CallSite:
    """`frames` has the callers outside PyTorch and this package, the innermost first."""

    def __init__(self) -> None:
        frames, frame = [], sys._getframe().f_back
        while frame is not None:
            code = frame.f_code
            file = code.co_filename
            # Only the frames that stay are asked for their lines, which Python must look up.
            if not file.startswith(_HIDDEN) and (file, code.co_name) != _DATACLASS_INIT:
                frames.append(Frame(file, frame.f_lineno, code.co_name))
            frame = frame.f_back
        self.frames = tuple(frames)

    @functools.cached_property
    def functions(self) -> list[str]:
        return [each.function for each in self.frames]

    @property
    def id(self) -> int:
        """A hash of the call stack, equal on all machines at the same place in the script."""
        return _identify(self.frames)

    def __str__(self) -> str:
        return _describe(self.frames)

    def with_callers(self) -> str:
        """The line with up to two callers, which tell apart two uses of one helper function."""
        return _describe_with_callers(self.frames)


@functools.lru_cache(1024)
def _describe_with_callers(frames: tuple[Frame, ...]) -> str:
    callers = [each for each in frames if not each.is_in_library][1:3]
    return " from ".join([_describe(frames), *(_describe((each,)) for each in callers)])


@functools.lru_cache(1024)
def _identify(frames: tuple[Frame, ...]) -> int:
    """A hash of the call stack.

    It leaves out what may differ between machines: paths, and the line numbers within libraries.
    """
    places = [(each.function, 0 if each.is_in_library else each.line) for each in frames]
    return zlib.crc32(repr(places).encode())


@functools.lru_cache(1024)
def _describe(frames: tuple[Frame, ...]) -> str:
    """Names the script's line, and the framework's function if the call comes through one."""
    if not frames:
        return "the script's end"
    depth = next((k for k, each in enumerate(frames) if not each.is_in_library), 0)
    # Helpers and decorators would say nothing about the purpose of the call.
    library_functions = [
        each.function
        for each in frames[:depth]
        if "util" not in each.file and each.function != "wrapper"
    ]
    line = f"{os.path.basename(frames[depth].file)}:{frames[depth].line}"
    return f"{line}, in {library_functions[0]}" if library_functions else line
