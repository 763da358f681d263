"""What a replica that joins a run needs besides the weights: the step, the learning rate, and so on."""
from __future__ import annotations

import json
import logging
from typing import Mapping

from . import _library
from ._encoding import decode, encode
from ._schedules import Schedule, apply_learning_rate

_log = logging.getLogger("weightmesh")


class State:
    """Turns objects with `state_dict` and `load_state_dict` into the bytes that joiners receive."""

    def __init__(self, parts: Mapping | None):
        self._parts = dict(parts or {})
        for name, part in self._parts.items():
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise TypeError(
                    f"state[{name!r}] is a {type(part).__name__}; it needs the methods state_dict and "
                    "load_state_dict, as a learning rate scheduler has them"
                )
        self._schedules = {k: Schedule(part) for k, part in self._parts.items() if Schedule.fits(part)}
        self._unfit = set()  # the names of parts that could not be sent
        self.changes = []  # the calls of `load` and `skip`, which the other ranks of a group repeat
        self.dump({}, in_step=False, is_strict=True)

    def dump(self, progress: dict, in_step: bool, is_strict: bool = False) -> bytes:
        """The parts and `progress`. A part that cannot be sent is left out with a warning, or raises
        TypeError or ValueError if `is_strict`. `in_step`: the caller is Mesh.step."""
        schedules = {k: [s.moves, s.owed + (s.lag if in_step else 0)] for k, s in self._schedules.items()}
        state = {"progress": progress, "schedules": schedules, "parts": {}}
        room = _library.BLOB_BYTES_MAX - len(json.dumps(state))
        for name, part in self._parts.items():
            if name in self._unfit:
                continue
            try:
                encoded = {name: encode(part.state_dict())}
                size = len(json.dumps(encoded))
                if size > room:
                    raise ValueError(f"it has {size} bytes, and there is room for {room}")
            except (TypeError, ValueError) as error:
                why = f"replicas that join cannot get state[{name!r}]: {error}"
                if is_strict:
                    raise type(error)(why) from error
                self._unfit.add(name)
                _log.warning("%s", why)
                continue
            room -= size
            state["parts"].update(encoded)
        return json.dumps(state).encode()

    def load(self, text: bytes, steps_since: int, in_step: bool) -> None:
        """Gives each part its state. The run has done `steps_since` steps since the dump."""
        self.changes.append((State.load, text, steps_since, in_step))
        received = json.loads(text)
        for name, part in self._parts.items():
            if name not in received["parts"]:
                _log.warning("the other replicas did not send state[%r], so it stays as it is", name)
                continue
            part.load_state_dict(decode(received["parts"][name]))
            apply_learning_rate(part)
            if name in self._schedules and name in received["schedules"]:
                schedule = self._schedules[name]
                moves, lag = received["schedules"][name]
                schedule.moves = moves or schedule.moves
                schedule.owed = 0
                schedule.skip(steps_since + lag - (schedule.lag if in_step else 0))

    def watch(self) -> None:
        """Call it in each step."""
        for schedule in self._schedules.values():
            schedule.watch()

    def skip(self, steps: int) -> None:
        """The replica leaves out so many steps of the run."""
        self.changes.append((State.skip, steps))
        for schedule in self._schedules.values():
            schedule.skip(steps)

    def repeat(self, changes) -> None:
        """Makes the `changes` of another rank."""
        for method, *arguments in changes:
            method(self, *arguments)
        self.changes.clear()

    def is_warming_up(self) -> bool:
        return any([schedule.is_warming_up() for schedule in self._schedules.values()])


def read_progress(text: bytes) -> dict | None:
    """The `progress` of a dump. None if the bytes are not from this package."""
    try:
        return json.loads(text)["progress"]
    except (ValueError, TypeError, KeyError):
        return None
