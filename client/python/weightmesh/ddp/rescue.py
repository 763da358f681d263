"""Rescue: saves the model when the script cannot, because rank 0 is lost or the job must stop."""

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
from .agent_client import AgentClient

NAME = "weightmesh-model.pt"
_INTERVAL_SECONDS = 300
# After the script's own averages the file is renewed sooner, if that takes a tenth of the time.
_PAUSE_PER_WRITE_SECOND = 10


class Rescue:
    """All ranks call its methods, and the lowest present rank writes into `folder`."""

    def __init__(self, agent: AgentClient, folder: str) -> None:
        self._agent = agent
        self.path = Path(folder, NAME)
        self._model: torch.nn.Module | None = None
        self._step_offset = 0
        self._written_step: int | None = None
        self._written_at, self._write_seconds = -math.inf, 0.0
        self._has_logged_loss = False

    def watch(self, model: torch.nn.Module | None, step_offset: int = 0) -> None:
        """The model stays here after its run has ended, because rank 0 may die in its last save."""
        self._model, self._step_offset = model, step_offset

    def is_due(self) -> bool:
        return self._stands_in() and time.monotonic() > self._written_at + _INTERVAL_SECONDS

    def is_cheap(self) -> bool:
        return time.monotonic() > self._written_at + _PAUSE_PER_WRITE_SECOND * self._write_seconds

    def stand_in_for_rank_0(self) -> None:
        """Does nothing while rank 0 is present."""
        if not self._stands_in():
            return
        if not self._has_logged_loss:
            self._has_logged_loss = True
            say(
                "rank 0 is lost, so the script's own files will be missing. The others train on, "
                f"and this machine keeps their model's state_dict in {self.path}"
            )
        if self._step() != self._written_step and (error := self.write()):
            say(error)

    def save_before_error(self) -> None:
        if self._is_writer() and self._agent.passes.step:
            say(self.write() or f"the model's state_dict of step {self._step()} is in {self.path}")

    def _step(self) -> int:
        return self._step_offset + self._agent.passes.step

    def _is_writer(self) -> bool:
        return self._model is not None and self._agent.is_lowest and not self._agent.is_joining

    def _stands_in(self) -> bool:
        return self._agent.rank != 0 and self._is_writer()

    def write(self) -> str:
        """Returns why it has failed, or "". The earlier file stays then."""
        assert self._model is not None
        began, model, state = time.monotonic(), self._model, self._model.state_dict()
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
        self._written_step = self._step()
        _news.tell_save(str(self.path), self._written_step)
        return ""

    def _make_room(self) -> bool:
        """The file may be all that is left of another job."""
        if self._written_step is None and self.path.exists():
            names = (self.path.with_suffix(f".{k}.pt") for k in itertools.count(1))
            kept = self.path.rename(next(each for each in names if not each.exists()))
            say(f"the earlier {NAME} is kept as {kept.name}")
        return True
