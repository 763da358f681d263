"""The learning rate schedulers in a Mesh's `state`. They follow when the replica skips steps."""
from __future__ import annotations

import copy
import warnings
from typing import Any

from .rewinding import Rewinder

_WRAPPERS_MAX = 3


class Schedule:
    """Watches one scheduler, because only the trainer knows whether it counts steps or epochs."""

    def __init__(self, part):
        self._scheduler = unwrap(part)
        self._is_wrapped = self._scheduler is not part
        self._seen = self._scheduler.last_epoch
        self._rate = 0.0
        self._rated = None  # the scheduler's count when it had that rate
        self._is_rising = False
        # Steps in which the scheduler has moved, less those in which it has not.
        self.moves = 0
        # 1: the trainer calls the scheduler after mesh.step(); 0: before. None: not known yet.
        self.lag = None
        # Steps that were skipped before it was known whether the scheduler counts steps.
        self.owed = 0
        # How far it moves in a step. accelerate steps it once for each process.
        self._stride = 1
        # No scheduler can step back. So after a consensus at an earlier step, it returns to its state
        # and rates of that time until the run has taken these steps.
        self.ahead, self._held = 0, None
        self._rewinder = None

    def prepare_rewind(self) -> None:
        """From now on the scheduler really goes back with the step, at most to its present state."""
        self._rewinder = Rewinder(self._scheduler, self._snapshot)

    def _snapshot(self):
        scheduler = self._scheduler
        state, rates = copy_containers(scheduler.state_dict()), get_rates(scheduler)
        return lambda: (scheduler.load_state_dict(copy_containers(state)), set_rates(scheduler, rates))

    @staticmethod
    def fits(part) -> bool:
        # ReduceLROnPlateau has `patience`. It needs a measurement for each of its steps.
        names = "last_epoch", "step", "optimizer"
        return all(hasattr(part, name) for name in names) and not hasattr(part, "patience")

    def watch(self) -> None:
        """Call it in each step."""
        has_moved = self._scheduler.last_epoch != self._seen
        # Before its first step a trainer may have moved the scheduler by hand, to mesh.steps.
        if has_moved and (self.lag is not None or self._is_wrapped):
            self._stride = max(int(self._scheduler.last_epoch - self._seen), 1)
        self._seen = self._scheduler.last_epoch
        if self.lag is None:
            self.lag = 0 if has_moved else 1
            self.moves += int(has_moved)
        else:
            self.moves += 1 if has_moved else -1
        if has_moved and self.ahead:
            self.ahead -= 1
            self._held()
            self._seen = self._scheduler.last_epoch
        if (self.owed or self._rewinder) and self.moves:
            owed, self.owed = self.owed, 0
            self.skip(owed)

    def is_warming_up(self) -> bool:
        """Whether the scheduler's last move raised the learning rate. Call it in each step."""
        if self._seen != self._rated:
            rate = float(self._scheduler.optimizer.param_groups[0]["lr"])
            self._is_rising = self._rated is not None and rate > self._rate
            self._rate, self._rated = rate, self._seen
        return self._is_rising

    def skip(self, steps: int) -> None:
        """Moves a scheduler that counts steps; `steps` may be negative."""
        if self.moves == 0:
            self.owed += steps
        elif self.moves > 0 and (self.ahead or not self._rewinder or not self._rewinder.move(steps * self._stride)):
            steps, self.ahead = max(steps - self.ahead, 0) * self._stride, max(self.ahead - steps, 0)
            if self.ahead:
                self._held = self._snapshot()
            # OneCycleLR raises an error beyond its end.
            end = getattr(self._scheduler, "total_steps", None)
            if end is not None:
                steps = min(steps, end - self._scheduler.last_epoch)
            with warnings.catch_warnings():
                warnings.simplefilter("ignore")  # PyTorch misses the optimizer's step before it
                for _ in range(steps):
                    self._scheduler.step()
        self._seen = self._scheduler.last_epoch

    def dump(self, in_step: bool) -> list:
        return [self.moves, self.owed - self.ahead + (self.lag if in_step else 0), self._stride]

    def load(self, dumped: list, steps_since: int, in_step: bool) -> None:
        """The scheduler has got the state that it had on another replica, `steps_since` steps ago."""
        moves, lag, self._stride = dumped
        self.moves = moves or self.moves
        self.owed = self.ahead = 0
        self._rewinder = None
        self.skip(steps_since + lag - (self.lag if in_step else 0))


def unwrap(part):
    """The scheduler inside wrappers, such as that of accelerate; otherwise `part`."""
    level = [part]
    for _ in range(_WRAPPERS_MAX + 1):
        for each in level:
            if "last_epoch" in getattr(each, "__dict__", ()) and hasattr(each, "optimizer"):
                return each
        inside = [value for each in level for value in getattr(each, "__dict__", {}).values()]
        level = [value for value in inside if hasattr(type(value), "step")]
    return part


def copy_containers(value: Any) -> Any:
    """A deep copy could reach the model, through a bound method."""
    if isinstance(value, list):
        return list(map(copy_containers, value))
    if isinstance(value, dict):
        value = copy.copy(value)
        for key in value:
            value[key] = copy_containers(value[key])
    return value


def get_rates(part) -> list:
    return [float(group["lr"]) for group in _groups_of(part)]


def set_rates(part, rates) -> None:
    for group, rate in zip(_groups_of(part), rates):
        if hasattr(group["lr"], "fill_"):  # a compiled optimizer keeps the tensor's address
            group["lr"].fill_(float(rate))
        else:
            group["lr"] = rate


def _groups_of(part) -> list:
    """The parameter groups with a learning rate, of an optimizer or of a scheduler's optimizer."""
    optimizer = getattr(unwrap(part), "optimizer", part)
    return [group for group in getattr(optimizer, "param_groups", ()) if group.get("lr") is not None]
