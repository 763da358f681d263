"""Keeps per-epoch learning rate schedulers at the run's epoch after a resume or a join.

A typical script steps such a scheduler between two loops. mesh.until(n) yields steps until the
whole run has done n, so it is empty if the run is already there:

    for epoch in range(10):
        for step in mesh.until(500 * (epoch + 1)):
            ...
        scheduler.step()

The end of each inner loop is a *stop*. This module corrects three cases:

- After a resume in epoch 3 the first three inner loops are empty, but the script still steps the
  scheduler three times, on top of the loaded state. Those *repeated* steps are undone.
- The loaded state may have been saved just before the scheduler's step. Then that step counts.
- A global average may move the run back to before a stop that the schedulers have passed. Their
  state is then *held* until the run gets there again, so that they do not step twice.

The calls come in this order. `note_load` follows a resume or a join. Mesh.epochs calls
`begin_epoch` for each epoch. A loop with steps to do calls `begin_loop`, and then `note_step` in
each step. A loop that finds the run at or past its stop calls `note_past_stop`. `undo_repeats`
corrects the schedulers before training goes on, and at the end of the last loop.
"""

from __future__ import annotations

import logging
import warnings
from typing import Any, NamedTuple
from collections.abc import Collection, Mapping

from .._base.types import StateKey
from .schedules import Schedule, copy_containers, get_rates, set_rates, unwrap

_log = logging.getLogger("weightmesh")


class _Snapshot(NamedTuple):
    """A scheduler's state, with the learning rates of its optimizer."""

    last_epoch: int
    state: object
    rates: list[float]


class EpochSchedules:
    """Watches the schedulers among `parts`, the objects in Mesh's `state`.

    `schedules` has a Schedule (schedules.py) for each scheduler that can step without an argument.
    Its `moves` is positive if the scheduler steps with the optimizer, and negative if it does not.
    """

    def __init__(
        self, parts: Mapping[StateKey, object], schedules: Mapping[StateKey, Schedule]
    ) -> None:
        inner = {name: unwrap(part) for name, part in parts.items()}
        needed = "last_epoch", "step", "optimizer", "state_dict"
        # All schedulers, by their key in `state`.
        self._all = {
            name: part
            for name, part in inner.items()
            if all(hasattr(part, attribute) for attribute in needed)
        }
        self._schedules = schedules  # leaves out those like ReduceLROnPlateau
        # *Followers* are taken to step once in each epoch of Mesh.epochs, because their
        # `last_epoch` was equal to the number of the present epoch when that began.
        self._followers: list[StateKey] = []
        # For undoing repeated steps:
        self._loaded: dict[StateKey, _Snapshot] = {}  # as loaded; kept until a loop trains
        self._is_resumed = False  # they were loaded from a file, not from a peer
        # How often each has stepped at past stops. None until the script has come to such a stop.
        self._repeats: dict[StateKey, int] | None = None
        self._has_earlier_stop = False  # one of those stops lies before the present step
        self._expected: dict[StateKey, int] = {}  # `last_epoch` after our last correction
        self._warned: set[StateKey] = set()
        # For a run that has gone back:
        self._passed_stop = 0  # the last stop for which the schedulers have stepped
        self._stepped_at_stops: list[StateKey] = []  # according to the loaded state
        self._held: dict[StateKey, _Snapshot] = {}  # until the run is at `_passed_stop` again

    def counts(self) -> tuple[int, ...]:
        """The `last_epoch` of each scheduler."""
        return tuple(each.last_epoch for each in self._all.values())

    def has_schedule(self) -> bool:
        """Whether any scheduler may step per epoch instead of per optimizer step."""
        return not all(map(self._counts_steps, self._all))

    def followers(self) -> list[StateKey]:
        """The names of the schedulers that step once in each epoch of Mesh.epochs."""
        return [name for name in self._followers if self._schedules[name].moves < 0]

    def dump(self) -> dict[str, object]:
        """What a checkpoint must store for `note_load`, besides the schedulers' own states."""
        # While states are held, exactly those schedulers are ahead of the run.
        moved = list(self._held) or [name for name in self._all if not self._counts_steps(name)]
        dump: dict[str, object] = {}
        if followers := self.followers():
            dump["epochs"] = followers
        if self._passed_stop and moved:
            dump["passed"] = [self._passed_stop, moved]
        return dump

    def note_load(
        self, names: Collection[StateKey], dump: dict[str, Any], is_from_peer: bool
    ) -> None:
        """The parts with these `names` have loaded state, which came with this `dump`."""
        self._loaded = {name: self._snapshot(name) for name in self._all if name in names}
        self._passed_stop, self._stepped_at_stops = dump.get("passed", (0, []))
        self._held = {}
        followers = dump.get("epochs", [])
        self._followers = [
            name for name in followers if name in self._loaded and name in self._schedules
        ]
        for name in self._followers:  # mark them as known not to step with the optimizer
            self._schedules[name].moves = min(self._schedules[name].moves, -1)
        if not is_from_peer:
            self._is_resumed = True
        self._repeats = None

    def begin_epoch(self, epoch: int) -> None:
        """Mesh.epochs begins `epoch`. Moves the per-epoch schedulers there if they were loaded."""
        self._restore_held()
        names = [name for name in self.followers() if name in self._loaded]
        if any(self._all[name].last_epoch != epoch for name in names):
            self._move(dict.fromkeys(names, epoch))
        # A scheduler whose count equals the epoch is taken to step once in each epoch.
        self._followers = [
            name
            for name in self._schedules
            if name in self._all and self._all[name].last_epoch == epoch
        ]

    def begin_loop(self, step: int, last_stop: int) -> None:
        """A loop is about to train from `step`. The script has done the work after `last_stop`."""
        self.undo_repeats()
        if step < self._passed_stop and self._loaded:  # the loaded schedulers are ahead of the run
            ahead = [name for name in self._stepped_at_stops if name in self._all]
            self._held = {name: self._snapshot(name) for name in ahead}
        self._passed_stop = max(self._passed_stop, last_stop)
        self.forget_load()

    def note_step(self, step: int) -> None:
        """Mesh.step is called at `step`. Releases the held states once the run has caught up."""
        if step >= self._passed_stop:
            self._held = {}

    def note_past_stop(self, is_present_step: bool) -> None:
        """A loop has ended at a stop that the run had already reached. Begins to count repeats.

        `is_present_step` says that the run is exactly at that stop, and not beyond it.
        """
        if not is_present_step:
            self._has_earlier_stop = True
        # After a join exactly at the stop, the script's next scheduler step is a real one.
        next_step_is_real = is_present_step and not self._is_resumed
        if self._repeats is None and not next_step_is_real:
            self._loaded = {name: self._snapshot(name) for name in self._loaded}
            self._expected = {name: each.last_epoch for name, each in self._loaded.items()}
            self._repeats = dict.fromkeys(self._loaded, 0)

    def undo_repeats(self) -> None:
        """Undoes the scheduler steps at past stops that the loaded state already contains."""
        self._restore_held()
        targets = {}  # the `last_epoch` that each scheduler should have
        repeated = self._repeats or {}
        for name in repeated:
            # `moves` is how often the script has stepped the scheduler since the last call.
            if moves := self._all[name].last_epoch - self._expected[name]:
                repeated[name] += moves
                loaded = self._loaded[name].last_epoch
                # A script that runs through its past stops again steps once at each. It needs no
                # more than that, and no less than the loaded count. But a script that begins right
                # at the present stop may have saved before it stepped, and that step is a real one.
                replays_past_stops = self._has_earlier_stop or repeated[name] >= loaded
                if replays_past_stops:
                    targets[name] = max(loaded, repeated[name])
        wrong = [name for name, count in targets.items() if self._all[name].last_epoch > count]
        if wrong:
            self._move(targets)
        self._expected = {name: self._all[name].last_epoch for name in repeated}
        for name in set(wrong) - self._warned:
            self._warned.add(name)
            _log.warning(
                "the script moves the scheduler state[%r] at stops that are over, so the mesh "
                "resets it and the learning rate. Loop over mesh.epochs, which skips those epochs",
                name,
            )

    def forget_load(self) -> None:
        """Training has resumed, so later scheduler steps are real ones."""
        self._loaded = {}
        self._repeats = None
        self._is_resumed = False

    def _counts_steps(self, name: StateKey) -> bool:
        """Whether the scheduler is known to step with each optimizer step."""
        return name in self._schedules and self._schedules[name].moves > 0

    def _snapshot(self, name: StateKey) -> _Snapshot:
        part = self._all[name]
        return _Snapshot(part.last_epoch, copy_containers(part.state_dict()), get_rates(part))

    def _restore(self, name: StateKey, snapshot: _Snapshot) -> None:
        self._all[name].load_state_dict(copy_containers(snapshot.state))
        set_rates(self._all[name], snapshot.rates)

    def _restore_held(self) -> None:
        """Takes back what the script has done to the held schedulers."""
        for name, snapshot in self._held.items():
            if self._all[name].last_epoch != snapshot.last_epoch:
                self._restore(name, snapshot)

    def _move(self, targets: Mapping[StateKey, int]) -> None:
        """Sets each scheduler's `last_epoch` to its target.

        A scheduler cannot step backwards, so it is restored and stepped forwards. Several may share
        an optimizer, so all are restored before any of them steps.
        """
        if any(self._all[name].last_epoch > count for name, count in targets.items()):
            for name in targets:
                self._restore(name, self._loaded[name])
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that no optimizer step came first
            for name, target in targets.items():
                if name in self._schedules:
                    for _ in range(int(target - self._all[name].last_epoch)):
                        self._all[name].step()
                    self._schedules[name].skip(0)  # so that it does not count these as the script's
