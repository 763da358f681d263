"""A Mesh inside a training loop that a framework owns: what the callbacks share."""

from __future__ import annotations

import contextlib
import logging
import os
import urllib.parse
import zlib
from typing import Any, Callable, Iterable, Iterator, Mapping, NamedTuple, cast

import torch

from .. import _once
from .._job import JOB_START_OVER_VARIABLE, START_OVER_VARIABLE
from .._mesh import Mesh
from .._native.replica import Request
from .._ranks.ranks import Ranks
from .._model_version import ModelVersion
from ._averages import warn_of_copies
from ._stop_handler import StopHandler
from ._data_order import give_own_order

_log = logging.getLogger("weightmesh")

_LABEL_LENGTH_MAX = 80
NO_STOP = 2**62  # a step that no run reaches
BEST_NAME = "best-of-run"  # the best model, saved by a replica that came after it


class Settings(NamedTuple):
    """The arguments of a MeshCallback."""

    options: Mapping[str, Any]  # for the Mesh
    averages_checkpoints: bool
    own_order: bool | None

    @property
    def start_over(self) -> str:
        """The name of the user's request to start over; empty if there is none."""
        given = os.environ.get(JOB_START_OVER_VARIABLE) or os.environ.get(START_OVER_VARIABLE)
        return given or self.options.get("start_over") or ""


class ResumedMesh(Mesh):
    """A Mesh whose record of the course and of the model is in a framework's checkpoint."""

    def __init__(self, model: torch.nn.Module, record: Any, **arguments: Any) -> None:
        self._given_record, self._given_step = record, arguments["start_step"]
        has_version = self._given_step and "version" in (record or ())
        self._given_version = version = ModelVersion(*record["version"]) if has_version else None
        self._starts_quantized = version is not None and version.is_quantized
        super().__init__(model, **arguments)
        resumed, training = cast(Any, self._resumed), cast(Any, self._training)
        is_foreign = training.has_dropped_checkpoint and resumed.run_id != self.run_id
        # The run of the checkpoint, if it is another one, and this run's model has won over it.
        self.dropped_run: str | None = resumed.run_id if is_foreign else None

    @staticmethod
    def _read_start_over(name: Any, checkpoint: Any) -> str:
        """The bookmark has followed that request, before the framework has loaded anything."""
        return ""

    def _start(self, *arguments: Any) -> None:
        self._record = self._given_record if self.steps == self._given_step else None
        if self._given_version is not None:
            cast(Any, self)._resumed = self._given_version._replace(step=self.steps)
        super()._start(*arguments)  # type: ignore[no-untyped-call]

    def record(self) -> Any:
        course = cast(Any, self._training).course
        record = course.record() if course.has_local_steps else {"step": self.steps}
        version = self.version()  # release 0.6 does not know its last field
        return {**record, "version": list(version if version.is_quantized else version[:-1])}

    def show_loss(self, loss: float) -> None:
        """Unlike `report`, this does not enter the loss into the course: `step` has done that."""
        with contextlib.suppress(ValueError):  # the script uses all names
            cast(Any, self._replica).report("loss", loss)

    def poll_request(self) -> Request:
        request: Request = cast(Any, self._replica).poll_request()
        return request

    def report_checkpoint(
        self, ticket: int, step: int, path: str, error: str | None = None
    ) -> None:
        cast(Any, self._replica).report_checkpoint(ticket, step, path, error)

    def version(self) -> ModelVersion:
        version: ModelVersion = cast(Any, self._training).version_tracker.version()
        is_quantized = not version.is_agreed and cast(Any, self._replica).is_quantized()
        return version._replace(is_quantized=is_quantized)


class FrameworkReplica:
    """One replica's part in a run. Every process of the framework's trainer has one.

    `state` has the framework's own parts. `start` is the step of its checkpoint, and what `record`
    has returned then. A warning names each of the `callbacks` that keeps a copy of the weights.
    run_steps() is the length of the whole run, as far as the framework knows it by now.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        settings: Settings,
        state: Mapping[str, Any],
        start: tuple[int, Any],
        ranks: Ranks,
        callbacks: Iterable[Any],
        run_steps: Callable[[], int],
    ) -> None:
        options, (step, record) = settings.options, start
        arguments = {**options, "state": {**state, **(options.get("state") or {})}}
        if ranks.count > 1:
            arguments.setdefault("group", torch.distributed.group.WORLD)
        record = _record_for(arguments.pop("start_step", None), step, record)
        self.mesh = ResumedMesh(model, record, start_step=step, **arguments)
        if self.mesh.dropped_run is not None and ranks.rank == 0:
            _log.warning(
                "the run keeps its own model, because the checkpoint is of another run (run %s, "
                "step %d). Checkpoints that are in the way move to the subfolder %s. To make this "
                "one replace the run's model, give MeshCallback start_step=%d",
                *(self.mesh.dropped_run, step, self.dropped_folder, step),
            )
        self._run_steps = run_steps
        self.record = self.mesh.record
        self._model, self._callbacks = model, list(callbacks)
        self.ranks = ranks
        self._own_order = settings.own_order
        self._has_averaged: bool | None = None  # in this step; None: it has not tried
        self._averaged_at: int | None = None  # the last consensus, until an exchange follows
        self._has_requested_stop = False  # with several ranks, mesh.should_stop lags behind
        self.stopped_at: int | None = None  # the step at which other replicas have stopped the run
        self.stop_handler = StopHandler(ranks, self.mesh)

    @property
    def steps(self) -> int:
        """The step that the framework must show."""
        return self.mesh.steps if self.stopped_at is None else self.stopped_at

    @property
    def has_averaged(self) -> bool:
        """Whether the model is the common one: no step has followed a successful consensus."""
        return bool(self._has_averaged)

    @property
    def version(self) -> ModelVersion:
        """Of a checkpoint that is saved now; for SharedFolder. All ranks read it together."""
        own = self.mesh.version()
        is_quantized = not self.has_averaged and self.ranks.holds_on_any(own.is_quantized)
        steps = min(own.shared_step, self.steps), self.steps
        return ModelVersion(self.mesh.run_id, *steps, self.has_averaged, is_quantized)

    @property
    def dropped_folder(self) -> str:
        """The name of the subfolder for checkpoints of mesh.dropped_run."""
        return "run-" + urllib.parse.quote_plus(self.mesh.dropped_run or "")[-_LABEL_LENGTH_MAX:]

    def explain_epochs(self, epochs: float) -> None:
        """For a run that is counted in epochs. Under DDP the machines would share each."""
        if self.ranks.rank == 0 and (replicas := self.mesh.replicas()) > 1:
            _once.say(
                f"each replica makes all epochs, so these {replicas} make {replicas * epochs:g} "
                f"passes over the data in place of {epochs:g}. For DDP's steps, divide the epochs, "
                "or use `weightmesh run --ddp` without the callback"
            )

    def give_own_data_order(self, loader: Any) -> bool:
        """Returns whether the loader has changed."""
        mesh = self.mesh
        # Unlike Mesh.seed this is equal on the ranks of one replica, and after a restart.
        seed = zlib.crc32(f"{mesh.run_id} {mesh.replica_name}".encode())
        if self._own_order is not None and not self._own_order:
            return False
        return give_own_order(loader, seed, mesh.steps, mesh.replicas(), bool(self._own_order))

    def step(self, loss: Any, stop: int) -> None:
        """One step. `stop` is the next step at which the framework saves, evaluates or ends an
        epoch: a replica that is behind skips at most to there. Only a rejoin can pass it."""
        was_due, was_stopping = self.mesh.consensus_is_due, self.mesh.should_stop
        for _ in self._until(max(stop, self.mesh.steps + 1)):
            done = self.mesh.step(loss)
            break
        self._has_averaged = None
        self._note_stop(was_stopping, has_exchanged=done.round != 0 or done.rejoined)
        # A replica learns of a consensus one step early, so that it can reach the others' step.
        if self.mesh.consensus_is_due and (was_due or self.mesh.steps >= stop):
            self.average()
        self.stop_handler.decide()  # that consensus may have been the one of a stop

    def leave(self) -> None:
        try:
            self.mesh.leave()
        finally:
            self.stop_handler.close()

    def average(self) -> None:
        """Gives all replicas the common model, at most once in a step."""
        if self._has_averaged is None:
            self._callbacks = warn_of_copies(self._callbacks, self._model)
            was_stopping = self.mesh.should_stop
            # After a finished `until`, a consensus that the others have left returns at once.
            next(self._until(self.mesh.steps), None)
            self._has_averaged = self.mesh.consensus()
            self._note_stop(was_stopping, has_exchanged=True)
            self._averaged_at = self.mesh.steps if self._has_averaged else None

    def stop_run(self) -> None:
        """Stops all replicas early. The next `average` sends that."""
        if not self.mesh.should_stop and not self._has_requested_stop:
            self.mesh.request_stop()
            self._has_requested_stop = True
            self._has_averaged = None

    def take_best(self, score: float | None) -> float | None:
        """All replicas call it, each with its best checkpoint in the model, and get the best of
        them. A higher score is better. Returns the best score if it is higher than `score`."""
        best = self.mesh.best_score if self.mesh.take_best(score) else None
        is_better = best is not None and (score is None or best > score)
        return self.ranks.on_first(lambda: best if is_better else None)

    def _until(self, stop: int) -> Iterator[int]:
        return self.mesh.until(stop, total=max(stop, self._run_steps()))

    def _note_stop(self, was_stopping: bool, has_exchanged: bool) -> None:
        """A joiner has seen fewer evaluations, so its patience outlasts the others'. It trains on
        until its next exchange shows that they have stopped after the last consensus."""
        if self.mesh.should_stop and not was_stopping and not self._has_requested_stop:
            self.stopped_at = self._averaged_at
        if has_exchanged:
            self._averaged_at = None


def _record_for(start_step: int | None, step: int, record: Any) -> Any:
    """As for Mesh, a checkpoint that comes with `start_step` counts as one of this run."""
    if start_step is not None and start_step > step:
        raise ValueError(
            f"MeshCallback has start_step={start_step}, and the Trainer is at step {step}: resume "
            "from the framework's checkpoint of that step, or leave start_step out"
        )
    if record and start_step == step:
        return {key: value for key, value in record.items() if key != "version"}
    return record


def check_options(options: Mapping[str, Any]) -> None:
    if not isinstance(options.get("start_over") or "", str):
        raise TypeError('start_over must be a name, such as "second-try": it holds once for each')
    for name in "resume", "checkpoint", "checkpoint_every":
        if name in options:
            raise TypeError(
                f"MeshCallback takes no {name}: let the framework save, and resume from the "
                "framework's checkpoint"
            )


def next_multiple(number: int, interval: int) -> int:
    """The first multiple of `interval` from `number` on."""
    return number + -number % interval
