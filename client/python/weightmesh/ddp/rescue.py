"""Rescue: keeps the common model in a file when the script does not, as without rank 0."""

from __future__ import annotations

import contextlib
import itertools
import math
import time
import types
from pathlib import Path
from typing import Any

import torch

from .. import _news
from .._checkpoint.draft import Draft
from ..launcher.messages import say

NAME = "weightmesh-model.pt"
_EVERY_SECONDS = 300
_PAUSE_OF_WRITES = 10  # times the last write, if the script asks for a consensus more often


class Rescue:
    def __init__(self) -> None:
        self.path = Path(NAME).absolute()
        self.step: int | None = None  # of the file
        self._written_at, self._write_seconds = -math.inf, 0.0
        self._has_told = False

    def is_due(self) -> bool:
        return time.monotonic() > self._written_at + _EVERY_SECONDS

    def is_cheap(self) -> bool:
        return time.monotonic() > self._written_at + _PAUSE_OF_WRITES * self._write_seconds

    def stand_in(self, model: torch.nn.Module, step: int) -> None:
        """For rank 0."""
        if not self._has_told:
            self._has_told = True
            say(
                "rank 0 is lost, so the script's own files will be missing. The others train on, "
                f"and this machine keeps their model's state_dict in {self.path}"
            )
        if step != self.step and (error := self.write(model, step)):
            say(error)

    def write(self, model: torch.nn.Module, step: int) -> str:
        """Returns why it has failed, or nothing. The earlier file stays then."""
        began, state = time.monotonic(), model.state_dict()
        try:
            if not all(x.isfinite().all() for x in model.parameters() if x.requires_grad):
                return f"{self.path} is not written, because the weights hold NaN or infinity"
            with contextlib.closing(Draft(self.path)) as draft:
                file: Any = types.SimpleNamespace(write=draft.write, flush=lambda: None)
                torch.save(state, file)
                draft.commit(self._make_room)
        except (OSError, RuntimeError) as error:
            return f"{self.path} is not written: {error}. Check the disk"
        finally:
            self._written_at, self._write_seconds = time.monotonic(), time.monotonic() - began
        self.step = step
        _news.tell_save(str(self.path), step)
        return ""

    def _make_room(self) -> bool:
        """The file may be all that is left of another job."""
        if self.step is None and self.path.exists():
            names = (self.path.with_suffix(f".{k}.pt") for k in itertools.count(1))
            kept = self.path.rename(next(each for each in names if not each.exists()))
            say(f"the earlier {NAME} is kept as {kept.name}")
        return True
