"""Rescue: saves the model when the script cannot, because rank 0 is lost or the job must stop."""

from __future__ import annotations

import contextlib
import functools
import itertools
import types
from pathlib import Path
from typing import Any

import torch

from .. import _news
from .._checkpoint.cancellation import Cancellation
from .._checkpoint.capture import NoRoom, check_room
from .._checkpoint.draft import Draft
from .._checkpoint.entries import Saved
from .._folder import local_folders
from .._lifecycle.writes import Save, Writes
from ..launcher.messages import say
from .agent_client import AgentClient

NAME = "weightmesh-model.pt"


class Rescue:
    """All ranks call its methods, and the lowest present rank writes into `folder`."""

    def __init__(self, agent: AgentClient, folder: str) -> None:
        self._agent = agent
        self.path = Path(folder, NAME)
        self.writes: Writes | None = None  # of the present run, which may write this file
        self.has_stood_in = False
        self._model: torch.nn.Module | None = None
        self._step_offset = 0
        self._own_files: set[Path] = set()
        self._final_step: int | None = None

    def watch(self, model: torch.nn.Module | None, step_offset: int = 0) -> None:
        """The model stays here after its run has ended, because rank 0 may die in its last save."""
        self._model, self._step_offset = model, step_offset

    def stands_in(self) -> bool:
        return self._agent.rank != 0 and self._is_writer()

    def prepare_in_background(self) -> tuple[Save, bool]:
        """Returns a write for rank 0, and whether the training may go on beside it."""
        self._log_loss()
        state, has_copy = self._state(), False
        with contextlib.suppress(NoRoom):
            check_room(state)
            state.update(
                {k: x.to("cpu", copy=True) for k, x in state.items() if torch.is_tensor(x)}
            )
            has_copy = True
        return functools.partial(self._write, state, self._step()), has_copy

    def stand_in_for_rank_0(self) -> None:
        """At the end of the training. It does nothing while rank 0 is present."""
        if self.stands_in() and self._step() != self._final_step:
            self._log_loss()
            self._final_step = self._step() if self._write_or_tell() else None

    def save_before_error(self) -> None:
        if self._is_writer() and self._agent.passes.step and (saved := self._write_or_tell()):
            say(f"the model's state_dict of step {saved.step} is in {saved.path}")

    def write(self) -> Saved:
        """Raises RuntimeError, and the earlier file stays then."""
        if self.writes is not None:
            self.writes.cancel()
        return self._write(self._state(), self._step(), Cancellation())

    def _step(self) -> int:
        return self._step_offset + self._agent.passes.step

    def _state(self) -> dict[str, Any]:
        assert self._model is not None
        return self._model.state_dict()

    def _is_writer(self) -> bool:
        return self._model is not None and self._agent.is_lowest and not self._agent.is_joining

    def _log_loss(self) -> None:
        if not self.has_stood_in:
            self.has_stood_in = True
            say(
                "rank 0 is lost, so the script's own files will be missing. The others train on, "
                f"and this machine keeps their model's state_dict in {self.path}"
            )

    def _write_or_tell(self) -> Saved | None:
        try:
            return self.write()
        except RuntimeError as error:
            say(str(error))
            return None

    def _write(self, state: dict[str, Any], step: int, cancellation: Cancellation) -> Saved:
        named = self._model.named_parameters() if self._model is not None else ()
        if not all(state.get(k, x).isfinite().all() for k, x in named if x.requires_grad):
            raise RuntimeError(
                f"{self.path} is not written, because the weights hold NaN or infinity"
            )
        errors = []
        for path in self.path, local_folders()[-1] / NAME:
            try:
                with contextlib.closing(Draft(path)) as draft:
                    file: Any = types.SimpleNamespace(write=draft.write, flush=lambda: None)
                    torch.save(state, file)
                    cancellation.commit()
                    draft.commit(functools.partial(self._make_room, path))
            except (OSError, RuntimeError) as error:
                errors.append(error)
            else:
                _news.tell_save(str(path), step)
                return Saved(step, str(path))
        raise RuntimeError(f"{self.path} is not written: {errors[0]}. Check the disk")

    def _make_room(self, path: Path) -> bool:
        """The file may be all that is left of another job."""
        if path not in self._own_files and path.exists():
            names = (path.with_suffix(f".{k}.pt") for k in itertools.count(1))
            kept = path.rename(next(each for each in names if not each.exists()))
            say(f"the earlier {NAME} is kept as {kept.name}")
        self._own_files.add(path)
        return True
