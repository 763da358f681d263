"""Delays loading a joiner's optimizer state until its Lightning Trainer is ready for it.

A replica that joins in a later epoch skips the earlier ones. Their `on_train_epoch_start` hooks may
unfreeze layers, add parameter groups and change learning rates. The state that it receives fits the
optimizer only after those hooks have run.
"""

from __future__ import annotations

import logging
from typing import Any

_log = logging.getLogger("weightmesh")


class Deferred:
    """Wraps one object of Mesh's `state`. load_state_dict only stores the state for `load`.

    `is_tuner` says that the object is a BaseFinetuning callback.
    """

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
