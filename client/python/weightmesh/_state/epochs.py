"""Keeps schedulers that count epochs at the run's epoch, after a resume or a join."""

from __future__ import annotations

import logging
import warnings
from typing import Any, Collection, Mapping, NamedTuple

from .schedules import Schedule, copy_containers, get_rates, set_rates, unwrap

_log = logging.getLogger("weightmesh")


class _Snapshot(NamedTuple):
    last_epoch: int
    state: Any
    rates: list[float]


class EpochSchedules:
    """A script steps such a scheduler between two loops. A state from elsewhere may be from before
    or after that, and the script may pass the ends of past epochs once more. It may even train up
    to such an end again, because a consensus can take the step back."""

    def __init__(self, parts: Mapping[Any, Any], schedules: Mapping[Any, Schedule]) -> None:
        inner = {name: unwrap(part) for name, part in parts.items()}
        needed = "last_epoch", "step", "optimizer", "state_dict"
        self._all = {k: x for k, x in inner.items() if all(hasattr(x, each) for each in needed)}
        self._schedules = schedules  # all but those that need a measurement
        self._followers: list[Any] = []  # their count was the number of the present epoch
        self._loaded: dict[Any, _Snapshot] = {}  # until the next loop that trains
        self._is_resumed = False
        self._repeated: dict[Any, int] | None = None  # moves at past stops
        self._has_earlier_stop = False  # among those, one lies before the present step
        self._expected: dict[Any, int] = {}
        self._warned: set[Any] = set()
        self._passed = 0  # the last stop whose moves the state has
        self._moved: list[Any] = []  # of a loaded state, the names of those that move at stops
        self._held: dict[Any, _Snapshot] = {}  # while the training approaches that stop again

    def counts(self) -> tuple[Any, ...]:
        return tuple(each.last_epoch for each in self._all.values())

    def has_schedule(self) -> bool:
        return not all(map(self._counts_steps, self._all))

    def followers(self) -> list[Any]:
        """The names of those that move once in each epoch of Mesh.epochs."""
        return [name for name in self._followers if self._schedules[name].moves < 0]

    def dump(self) -> dict[str, Any]:
        """What `note_load` needs besides the schedulers' own states; often nothing."""
        moved = [*self._held] or [name for name in self._all if not self._counts_steps(name)]
        passed = [self._passed, moved] if self._passed and moved else None
        return {k: x for k, x in (("epochs", self.followers()), ("passed", passed)) if x}

    def note_load(self, names: Collection[Any], dump: dict[str, Any], is_from_peer: bool) -> None:
        self._loaded = {name: self._snapshot(name) for name in self._all if name in names}
        self._passed, self._moved = dump.get("passed", (0, []))
        self._held = {}
        followers = dump.get("epochs", [])
        self._followers = [x for x in followers if x in self._loaded and x in self._schedules]
        for name in self._followers:
            self._schedules[name].moves = min(self._schedules[name].moves, -1)
        self._is_resumed |= not is_from_peer
        self._repeated = None

    def begin_epoch(self, epoch: int) -> None:
        self._restore_held()
        names = [name for name in self.followers() if name in self._loaded]
        if any(self._all[name].last_epoch != epoch for name in names):
            self._move(dict.fromkeys(names, epoch))
        self._followers = [
            name
            for name in self._schedules
            if name in self._all and self._all[name].last_epoch == epoch
        ]

    def begin_loop(self, step: int, last_stop: int) -> None:
        """A loop is about to train. The script has done the work that follows `last_stop`."""
        self.undo_repeats()
        if step < self._passed and self._loaded:
            self._held = {name: self._snapshot(name) for name in self._moved if name in self._all}
        self._passed = max(self._passed, last_stop)
        self.forget_load()

    def note_step(self, step: int) -> None:
        if step >= self._passed:
            self._held = {}

    def note_past_stop(self, is_present_step: bool) -> None:
        """A loop has ended that the run had finished before."""
        self._has_earlier_stop |= not is_present_step
        if self._repeated is None and (self._is_resumed or not is_present_step):
            self._loaded = {name: self._snapshot(name) for name in self._loaded}
            self._expected = {name: each.last_epoch for name, each in self._loaded.items()}
            self._repeated = dict.fromkeys(self._loaded, 0)

    def undo_repeats(self) -> None:
        """Takes back the moves at past stops that the loaded state has already."""
        self._restore_held()
        targets = {}
        for name in (repeated := self._repeated or {}):
            if moves := self._all[name].last_epoch - self._expected[name]:
                repeated[name] += moves
                loaded = self._loaded[name].last_epoch
                # A script that begins at the present stop may have saved before its move.
                if self._has_earlier_stop or repeated[name] >= loaded:
                    targets[name] = max(loaded, repeated[name])
        wrong = [name for name, count in targets.items() if self._all[name].last_epoch > count]
        if wrong:
            self._move(targets)
        self._expected = {name: self._all[name].last_epoch for name in repeated}
        for name in set(wrong) - self._warned:
            self._warned.add(name)
            _log.warning(
                "the script moves the scheduler state[%r] at stops that are over, so the mesh sets "
                "it and the learning rate back. Loop over mesh.epochs, which leaves them out",
                name,
            )

    def forget_load(self) -> None:
        """The training goes on."""
        self._loaded, self._repeated, self._is_resumed = {}, None, False

    def _counts_steps(self, name: Any) -> bool:
        return name in self._schedules and self._schedules[name].moves > 0

    def _snapshot(self, name: Any) -> _Snapshot:
        part = self._all[name]
        return _Snapshot(part.last_epoch, copy_containers(part.state_dict()), get_rates(part))

    def _restore(self, name: Any, snapshot: _Snapshot) -> None:
        self._all[name].load_state_dict(copy_containers(snapshot.state))
        set_rates(self._all[name], snapshot.rates)

    def _restore_held(self) -> None:
        for name, snapshot in self._held.items():
            if self._all[name].last_epoch != snapshot.last_epoch:
                self._restore(name, snapshot)

    def _move(self, targets: Mapping[Any, int]) -> None:
        """No scheduler can step back. Several may share an optimizer, so all go back first."""
        if any(self._all[name].last_epoch > count for name, count in targets.items()):
            for name in targets:
                self._restore(name, self._loaded[name])
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch misses the optimizer's step before it
            for name in (name for name in targets if name in self._schedules):
                for _ in range(int(targets[name] - self._all[name].last_epoch)):
                    self._all[name].step()
                self._schedules[name].skip(0)
