"""A Mesh inside a training loop that a framework owns: what the callbacks share."""

from __future__ import annotations

import zlib
from typing import Any, Mapping

import torch

from .._mesh import Mesh

NO_STOP = 2**62  # a step that no run reaches
BEST_NAME = "best-of-run"  # the best model, saved by a replica that came after it


class Member:
    """One replica's part in a run. Every process of the framework's trainer has one.

    `options` are the user's arguments for the Mesh. `state` has the framework's own parts.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        options: Mapping[str, Any],
        state: Mapping[str, Any],
        start_step: int,
        processes: int,
    ) -> None:
        arguments = {**options, "state": {**state, **(options.get("state") or {})}}
        if processes > 1:
            arguments.setdefault("group", torch.distributed.group.WORLD)
        self.mesh = Mesh(model, start_step=start_step, **arguments)
        self._has_agreed: bool | None = None  # in this step; None: it has not tried
        self._agreed_at: int | None = None  # the last consensus, until an exchange follows
        self._has_asked_to_stop = False  # of several ranks mesh.should_stop follows only later
        self.stopped_at: int | None = None  # the step at which other replicas have stopped the run

    @property
    def steps(self) -> int:
        """The step that the framework must show."""
        return self.mesh.steps if self.stopped_at is None else self.stopped_at

    @property
    def has_agreed(self) -> bool:
        """Whether the model is the common one: no step has followed a successful consensus."""
        return bool(self._has_agreed)

    @property
    def data_seed(self) -> int:
        """Differs between replicas. Unlike Mesh.seed it is equal on the ranks of one replica, and
        after a restart."""
        return zlib.crc32(f"{self.mesh.run_id} {self.mesh.replica_name}".encode())

    def step(self, loss: Any, stop: int) -> None:
        """One step. `stop` is the next step at which the framework saves, evaluates or ends an
        epoch: a replica that is behind skips at most to there. Only a rejoin can pass it."""
        was_due, was_stopping = self.mesh.consensus_is_due, self.mesh.should_stop
        for _ in self.mesh.until(max(stop, self.mesh.steps + 1)):
            done = self.mesh.step(loss)
            break
        self._has_agreed = None
        self._hear(was_stopping, has_exchanged=done.round != 0 or done.rejoined)
        # A replica hears of a consensus one step early, so that it can reach the others' step.
        if self.mesh.consensus_is_due and (was_due or self.mesh.steps >= stop):
            self.agree()

    def agree(self) -> None:
        """Gives all replicas the common model, at most once in a step."""
        if self._has_agreed is None:
            was_stopping = self.mesh.should_stop
            # At the end of such a loop a consensus returns at once if the others have had it.
            next(self.mesh.until(self.mesh.steps), None)
            self._has_agreed = self.mesh.consensus()
            self._hear(was_stopping, has_exchanged=True)
            self._agreed_at = self.mesh.steps if self._has_agreed else None

    def stop_run(self) -> None:
        """Stops all replicas early. The next `agree` tells them."""
        if not self.mesh.should_stop and not self._has_asked_to_stop:
            self.mesh.request_stop()
            self._has_asked_to_stop = True
            self._has_agreed = None

    def take_best(self, score: float | None) -> float | None:
        """All replicas call it, each with its best checkpoint in the model, and get the best of
        them. A higher score is better. Returns the best score if it is higher than `score`."""
        best = self.mesh.best_score if self.mesh.take_best(score) else None
        return best if best is not None and (score is None or best > score) else None

    def _hear(self, was_stopping: bool, has_exchanged: bool) -> None:
        """A joiner has seen fewer evaluations, so its patience outlasts the others'. It trains on
        until its next exchange tells it that they have stopped after the last consensus."""
        if self.mesh.should_stop and not was_stopping and not self._has_asked_to_stop:
            self.stopped_at = self._agreed_at
        if has_exchanged:
            self._agreed_at = None


def check_options(options: Mapping[str, Any]) -> None:
    for name in "start_step", "resume":
        if name in options:
            raise TypeError(f"MeshCallback takes no {name}: resume from the framework's checkpoint")


def next_multiple(number: int, interval: int) -> int:
    """The first multiple of `interval` from `number` on."""
    return number + -number % interval
