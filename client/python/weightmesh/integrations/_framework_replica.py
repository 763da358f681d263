"""The logic that the Lightning and transformers callbacks share.

A *replica* is one Trainer among several that train one model, in a *run* whose step they all share.
A plain script drives its replica through a Mesh. In a framework the Trainer owns the loop and the
checkpoints, so FrameworkReplica wraps a Mesh for that case. It syncs after each step, does a global
average (a *consensus*) before evaluations and checkpoints, and spreads an early stop to the others.

A Trainer may have loaded a checkpoint of another run. If our run already has a model, that replaces
the checkpoint's weights, and the other run is called *dropped*.

The callback calls `step` after each optimizer step, `average` before an evaluation or a save,
perhaps `take_best` at the end, and `leave` last.

`mesh.consensus_is_due` says that other replicas are waiting in an average, and `mesh.should_stop`
that some replica has asked the run to stop early. A version's `shared_step` is the last step taken
together with the run. It `is_agreed` if it is a global average, and `is_quantized` if it descends
from an 8-bit copy. `stop_handler` decides when to save for a signal or an operator.
"""

from __future__ import annotations

import contextlib
import logging
import os
import urllib.parse
import zlib
from typing import Any, Callable, NamedTuple
from collections.abc import Iterable, Iterator, Mapping

import torch

from .._base import once
from .._base.job import JOB_START_OVER_VARIABLE, START_OVER_VARIABLE
from .._base.model_version import ModelVersion
from .._mesh.mesh import Mesh
from .._mesh import options
from .._native.replica import Request
from .._ranks.ranks import Ranks
from ._averages import warn_of_copies
from ._data_order import give_own_order
from ._stop_handler import StopHandler

_log = logging.getLogger("weightmesh")

_LABEL_LENGTH_MAX = 80  # of a run's name within a folder's name
NO_STOP = 2**62  # a step that no run reaches
BEST_NAME = "best-of-run"  # the file name for a best model that came from another replica

Record = dict[str, Any]  # what the callbacks add to a framework's checkpoint; it is JSON


class Settings(NamedTuple):
    """The arguments of a MeshCallback."""

    options: Mapping[str, Any]  # for the Mesh
    averages_checkpoints: bool  # whether a global average precedes each checkpoint
    own_order: bool | None  # False: leave the data order alone; True: shuffle even without a seed

    @property
    def start_over(self) -> str:
        """The name of the user's request to start over; empty if there is none."""
        given = os.environ.get(JOB_START_OVER_VARIABLE) or os.environ.get(START_OVER_VARIABLE)
        return given or self.options.get("start_over") or ""


class ResumedMesh(Mesh):
    """A Mesh that resumes from a framework's checkpoint instead of its own.

    The framework loads the weights. `record` is what `record()` returned when that checkpoint was
    saved: the state of the sync schedule, and the model's version. This class also exposes the
    parts of Mesh that the callbacks need.
    """

    def __init__(self, model: torch.nn.Module, record: Any, **arguments: Any) -> None:
        self._given_record, self._given_step = record, arguments["start_step"]
        has_version = self._given_step and "version" in (record or ())
        version = ModelVersion(*record["version"]) if has_version else None
        self._given_version = version
        self._starts_quantized = version is not None and version.is_quantized
        super().__init__(model, **arguments)
        loaded_run = self._resumed.run_id if self._resumed else self.run_id
        is_foreign = self._has_dropped_checkpoint and loaded_run != self.run_id
        self.dropped_run = loaded_run if is_foreign else None  # its name

    @staticmethod
    def _read_start_over(name: object, checkpoint: object) -> str:
        """Nothing is left to do: ResumeMarker has started over before the framework loaded."""
        return ""

    def _start(self, settings: options.Settings) -> None:
        """Mesh calls this to enter the run. It gets the record as if from its own checkpoint."""
        # The record describes the checkpoint's step, and does not fit any other.
        self._record = self._given_record if self.steps == self._given_step else None
        if self._given_version is not None:
            self._resumed = self._given_version._replace(step=self.steps)
        super()._start(settings)

    def record(self) -> Record:
        """What the framework must store in its checkpoint, for the constructor's `record`."""
        # The course is the sync schedule. It has a state only if syncs are several steps apart.
        course = self._training.course
        record = course.record() if course.has_local_steps else {"step": self.steps}
        return {**record, "version": list(self.version())}

    def show_loss(self, loss: float) -> None:
        """Shows the loss to operators. Unlike `report`, it does not feed the sync schedule."""
        with contextlib.suppress(ValueError):  # the script has used up all report names
            self._replica.report("loss", loss)

    def poll_request(self) -> Request:
        """The open request of an operator, as from `weightmesh checkpoint` or `stop`."""
        request: Request = self._replica.poll_request()
        return request

    def report_checkpoint(
        self, ticket: int, step: int, path: str, error: str | None = None
    ) -> None:
        """Tells the daemon of a checkpoint. `ticket` names the request that it answers, or 0."""
        self._replica.report_checkpoint(ticket, step, path, error)

    def version(self) -> ModelVersion:
        """Which run and step this process's weights are from, and whether all agree on them."""
        version: ModelVersion = self._training.version_tracker.version()
        is_quantized = not version.is_agreed and self._replica.is_quantized()
        return version._replace(is_quantized=is_quantized)


class FrameworkReplica:
    """One replica within a framework's Trainer. Each of the Trainer's processes has one.

    `state` has the framework's optimizers and schedulers. `start` is the step and the record of the
    checkpoint that it has loaded. `callbacks` are checked for copies of the weights. run_steps()
    returns the length of the whole run, as far as the framework knows it.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        settings: Settings,
        state: Mapping[str, object],
        start: tuple[int, Record | None],
        ranks: Ranks,
        callbacks: Iterable[object],
        run_steps: Callable[[], int],
    ) -> None:
        options = settings.options
        step, record = start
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
                self.mesh.dropped_run,
                step,
                self.dropped_folder,
                step,
            )
        self._run_steps = run_steps
        self.record = self.mesh.record
        self._model, self._callbacks = model, list(callbacks)
        self.ranks = ranks
        self._own_order = settings.own_order
        # None until this step has tried an average. `step` and `stop_run` reset it.
        self._average_succeeded: bool | None = None
        self._averaged_at: int | None = None  # the step of the last average, until the next sync
        self._has_requested_stop = False  # with several ranks, mesh.should_stop lags behind
        self.stopped_at: int | None = None  # the step at which other replicas stopped the run
        self.stop_handler = StopHandler(ranks, self.mesh)

    @property
    def steps(self) -> int:
        """The step that the framework's counters must show."""
        return self.mesh.steps if self.stopped_at is None else self.stopped_at

    @property
    def has_averaged(self) -> bool:
        """Whether all replicas have this model: no step has followed a successful average."""
        return bool(self._average_succeeded)

    @property
    def version(self) -> ModelVersion:
        """The version of a checkpoint that is saved now. This is a collective among the ranks."""
        own = self.mesh.version()
        is_quantized = not self.has_averaged and self.ranks.holds_on_any(own.is_quantized)
        shared_step = min(own.shared_step, self.steps)
        run_id = self.mesh.run_id
        return ModelVersion(run_id, shared_step, self.steps, self.has_averaged, is_quantized)

    @property
    def dropped_folder(self) -> str:
        """The name of the subfolder for checkpoints of mesh.dropped_run."""
        return "run-" + urllib.parse.quote_plus(self.mesh.dropped_run or "")[-_LABEL_LENGTH_MAX:]

    def explain_epochs(self, epochs: float) -> None:
        """Points out that each replica runs all epochs, whereas DDP would split each of them."""
        if self.ranks.rank == 0 and (replicas := self.mesh.replicas()) > 1:
            once.say(
                f"each replica makes all epochs, so these {replicas} make {replicas * epochs:g} "
                f"passes over the data in place of {epochs:g}. For DDP's steps, divide the epochs, "
                "or use `weightmesh run --ddp` without the callback"
            )

    def give_own_data_order(self, loader: object) -> bool:
        """Gives a DataLoader an order of its own (_data_order.py). Returns whether it changed."""
        mesh = self.mesh
        # Unlike Mesh.seed this is equal on the ranks of one replica, and after a restart.
        seed = zlib.crc32(f"{mesh.run_id} {mesh.replica_name}".encode())
        if self._own_order is not None and not self._own_order:
            return False
        return give_own_order(loader, seed, mesh.steps, mesh.replicas(), bool(self._own_order))

    def step(self, loss: torch.Tensor | None, stop: int) -> None:
        """Counts one step, and syncs if that is due.

        `stop` is the next step at which the framework saves, evaluates or ends an epoch. A slow
        replica skips ahead at most to there. Only rejoining the run can move it further.
        """
        was_due, was_stopping = self.mesh.consensus_is_due, self.mesh.should_stop
        # One pass of a loop to `stop`, because only within a loop does the Mesh know where to halt.
        for _ in self._until(max(stop, self.mesh.steps + 1)):
            done = self.mesh.step(loss)
            break
        self._average_succeeded = None
        # `rejoined` says that the run's weights have replaced ours.
        has_exchanged = done.round != 0 or done.rejoined  # round 0 is a step without a sync
        self._note_stop(was_stopping, has_exchanged)
        # A replica hears of the others' average one step early, so that it can first reach their
        # step. So it joins them in the step after that news, or at once if it is at its `stop`.
        if self.mesh.consensus_is_due and (was_due or self.mesh.steps >= stop):
            self.average()
        self.stop_handler.decide()  # last, because that average may have been for a stop

    def leave(self) -> None:
        try:
            self.mesh.leave()
        finally:
            self.stop_handler.close()

    def average(self) -> None:
        """Does a global average, at most once per step."""
        if self._average_succeeded is None:
            # Warns about callbacks that keep a copy of the weights, such as an EMA.
            self._callbacks = warn_of_copies(self._callbacks, self._model)
            was_stopping = self.mesh.should_stop
            # Finish an empty loop first. Then an average that the others have already completed
            # returns at once instead of waiting.
            next(self._until(self.mesh.steps), None)
            self._average_succeeded = self.mesh.consensus()
            self._note_stop(was_stopping, has_exchanged=True)
            self._averaged_at = self.mesh.steps if self._average_succeeded else None

    def stop_run(self) -> None:
        """Asks all replicas to stop early. The next `average` delivers the request."""
        if not self.mesh.should_stop and not self._has_requested_stop:
            self.mesh.request_stop()
            self._has_requested_stop = True
            self._average_succeeded = None  # allows a second average in this step

    def take_best(self, score: float | None) -> float | None:
        """Gives all replicas the best model. Each calls it with its own best one loaded.

        A higher score is better. Returns the winner's score if it beats `score`, and otherwise
        None.
        """
        best = self.mesh.best_score if self.mesh.take_best(score) else None
        is_better = best is not None and (score is None or best > score)
        return self.ranks.on_first(lambda: best if is_better else None)

    def _until(self, stop: int) -> Iterator[int]:
        """A loop of the Mesh to `stop`, which also tells it the length of the whole run."""
        return self.mesh.until(stop, total=max(stop, self._run_steps()))

    def _note_stop(self, was_stopping: bool, has_exchanged: bool) -> None:
        """Sets `stopped_at` when we learn that other replicas have stopped early.

        A replica that has joined late has seen fewer evaluations, so its own early stopping
        triggers later. It trains on until a sync shows that the others have stopped. If that is the
        first sync since an average, they stopped at the step of that average. Otherwise their step
        is unknown, and `stopped_at` stays None.
        """
        if self.mesh.should_stop and not was_stopping and not self._has_requested_stop:
            self.stopped_at = self._averaged_at
        if has_exchanged:
            self._averaged_at = None


def _record_for(start_step: int | None, step: int, record: Record | None) -> Record | None:
    """Drops the record's version if the user's `start_step` vouches for the checkpoint.

    The checkpoint then counts as one of this run, as it does for Mesh.
    """
    if start_step is not None and start_step > step:
        raise ValueError(
            f"MeshCallback has start_step={start_step}, and the Trainer is at step {step}: resume "
            "from the framework's checkpoint of that step, or leave start_step out"
        )
    if record and start_step == step:
        return {key: value for key, value in record.items() if key != "version"}
    return record


def check_options(options: Mapping[str, object]) -> None:
    """Raises TypeError for arguments of Mesh that a MeshCallback does not support."""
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
    return number + (-number) % interval
