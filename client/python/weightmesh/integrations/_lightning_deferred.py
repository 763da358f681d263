"""Delays loading a peer's optimizer state until a Lightning Trainer is ready for it.

A Trainer that joins a running job receives the optimizer state of another machine, and skips the
epochs that are over. Their `on_train_epoch_start` hooks may unfreeze layers, add parameter groups
and change learning rates. The received state fits the optimizer only after those hooks have run.

So _lightning_progress.py wraps the optimizer in a Deferred, runs the hooks, and then calls `load`.
"""

from __future__ import annotations

import logging
from typing import Any

_log = logging.getLogger("weightmesh")


class Deferred:
    """Wraps an optimizer or a callback. load_state_dict only stores the state for `load`.

    `name` is for messages. `is_tuner` says that `part` is a BaseFinetuning callback.
    """

    def __init__(self, name: str, part: Any, is_tuner: bool) -> None:
        self._name, self._part, self._is_tuner = name, part, is_tuner
        self._waiting: object = None  # the state that has arrived, and is not loaded yet

    def state_dict(self) -> object:
        return self._part.state_dict() if self._waiting is None else self._waiting

    def load_state_dict(self, state: object) -> None:
        self._waiting = state

    @property
    def is_waiting(self) -> bool:
        return self._waiting is not None

    def load(self, is_last_try: bool) -> None:
        """Loads the stored state. If it does not fit yet, it is kept unless this `is_last_try`."""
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
        if self._is_tuner:
            # Loading makes a BaseFinetuning assume a restart from a checkpoint, which this is not.
            self._part._restarting = False
