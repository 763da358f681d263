"""Deferred: holds back a joiner's state until its Lightning Trainer is ready for it."""

from __future__ import annotations

import logging
from typing import Any

_log = logging.getLogger("weightmesh")


class Deferred:
    """A part of `state` that is loaded only after the hooks of the skipped epochs have run. These
    may add groups of parameters to an optimizer, and change learning rates."""

    def __init__(self, name: str, part: Any, is_tuner: bool) -> None:
        self._name, self._part, self._is_tuner = name, part, is_tuner
        self._waiting: Any = None

    def state_dict(self) -> Any:
        return self._part.state_dict() if self._waiting is None else self._waiting

    def load_state_dict(self, state: Any) -> None:
        self._waiting = state

    @property
    def is_waiting(self) -> bool:
        return self._waiting is not None

    def load(self, is_last_try: bool) -> None:
        state, self._waiting = self._waiting, None
        if state is None:
            return
        try:
            self._part.load_state_dict(state)
        except ValueError as error:  # an optimizer with other groups
            if is_last_try:
                _log.warning("this replica keeps its own state of %s: %s", self._name, error)
            else:
                self._waiting = state
        if self._is_tuner:  # a BaseFinetuning
            self._part._restarting = False  # it has not come from a checkpoint
