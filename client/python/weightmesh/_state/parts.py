"""What a replica needs besides the model: the state of its optimizer, its scheduler, and so on."""
from __future__ import annotations

import json
import logging
import math
from typing import Mapping

from .._native import library as _library
from .encoding import NeedsTransfer, decode, encode
from .extra_state import keep_own
from .schedules import Schedule, get_rates, set_rates, unwrap
from .values import Simplifier

_log = logging.getLogger("weightmesh")

# What the blob needs besides the parts and their rates.
_ROOM = _library.BLOB_BYTES_MAX - 8192


class State:
    """The objects of Mesh's `state`, which have `state_dict` and `load_state_dict`."""

    def __init__(self, parts: Mapping | None, device_mesh=None):
        self._parts = dict(parts or {})
        self._device_mesh = device_mesh
        for name, part in self._parts.items():
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise TypeError(
                    f"state[{name!r}] is a {type(part).__name__}; it needs the methods state_dict and "
                    "load_state_dict, as a learning rate scheduler has them"
                )
            Simplifier(None).simplify(part.state_dict(), f"state[{name!r}]")
        self._schedules = {k: Schedule(part) for k, part in self._parts.items() if Schedule.fits(unwrap(part))}
        self._large = []  # the names of parts that have outgrown the blob
        self._told_unfit = set()
        self.is_empty = not self._parts

    def for_checkpoint(self) -> dict:
        """The state_dicts that can be stored. A part that cannot must not cost the checkpoint."""
        dicts = {name: part.state_dict() for name, part in self._parts.items()}
        for name in list(dicts):
            try:
                Simplifier(None).simplify(dicts[name], f"state[{name!r}]")
            except TypeError as error:
                _log.error("the checkpoint lacks state[%r], so a resume will not restore it: %s", name, error)
                del dicts[name]
        return dicts

    def for_transfer(self, only_large: bool = False) -> dict:
        """The state_dicts that can travel at present."""
        dicts = {name: self._parts[name].state_dict() for name in (self._large if only_large else self._parts)}
        return {name: value for name, value in dicts.items() if self._encode(name, value, lambda _: 0)}

    def dump(self, in_step: bool) -> dict:
        """The small parts for JSON, and the names of the others. `in_step`: the caller is Mesh.step."""
        rates = [[name, get_rates(part)] for name, part in self._parts.items()]
        small, room = [], _ROOM - len(json.dumps(rates))
        for name, part in self._parts.items():
            try:
                entry = None if name in self._large else self._encode(name, part.state_dict())
                size = len(json.dumps(entry))
            except NeedsTransfer:
                size = math.inf
            if size > room and name not in self._large:
                self._large.append(name)
            elif entry:
                small.append(entry)
                room -= size
        schedules = [[name, each.dump(in_step)] for name, each in self._schedules.items()]
        return {"small": small, "large": self._large, "rates": rates, "schedules": schedules}

    def _encode(self, name, value, attach=None):
        """None if the part cannot travel. That is no reason to end a training, and it may pass."""
        try:
            return [name, encode(value, f"state[{name!r}]", attach)]
        except TypeError as error:
            if name not in self._told_unfit:
                self._told_unfit.add(name)
                _log.warning("replicas that join will keep their own state[%r]: %s", name, error)
            return None

    def load(self, dump: dict, large: dict, steps_since: int, in_step: bool) -> None:
        """Gives each part its state. The run has done `steps_since` steps since the dump."""
        small = {name: decode(encoded, None, self._device_mesh) for name, encoded in dump["small"]}
        self._load({**large, **small}, is_from_peer=True)
        for name, rates in dump["rates"]:
            set_rates(self._parts.get(name), rates)
        for name, dumped in dump["schedules"]:
            if name in self._schedules:
                self._schedules[name].load(dumped, steps_since, in_step)

    def restore(self, dicts: dict, is_from_peer: bool) -> None:
        """Gives each part its state, which is from between two steps."""
        self._load(dicts, is_from_peer)
        loaded = [part for name, part in self._parts.items() if name in dicts]
        own_rates = [(part, get_rates(part)) for part in loaded if hasattr(part, "param_groups")]
        for part in loaded:
            # A scheduler's load_state_dict leaves the optimizer with the rate of its first step.
            set_rates(part, getattr(unwrap(part), "_last_lr", ()))
        for optimizer, rates in own_rates:  # of two schedulers only one knows the last rate
            set_rates(optimizer, rates)
        for schedule in self._schedules.values():
            schedule.skip(0)

    def _load(self, dicts, is_from_peer: bool) -> None:
        for name, part in self._parts.items():
            if name not in dicts:
                _log.warning("the run has no state[%r], so it stays as it is", name)
                continue
            if is_from_peer:
                keep_own(dicts[name], part.state_dict())
            try:
                part.load_state_dict(dicts[name])
            except (ValueError, KeyError) as error:  # such as an optimizer with other groups
                _log.warning("the run's state[%r] does not fit, so it stays as it is: %s", name, error)

    def watch(self) -> None:
        """Call it in each step."""
        for schedule in self._schedules.values():
            schedule.watch()

    def skip(self, steps: int) -> None:
        """The replica leaves out so many steps of the run."""
        for schedule in self._schedules.values() if steps else ():
            schedule.skip(steps)

    def is_warming_up(self) -> bool:
        return any([schedule.is_warming_up() for schedule in self._schedules.values()])
