"""Training: what happens in one call of Mesh.step. Read it from `step` downwards.

The C library's *course* counts the run's steps, and decides when a sync *round* is due. It runs
that round itself, and calls back at each *stage* where Python has work (_native/course.py). Those
stages are written as one generator, `round_stages`, so that a round reads from top to bottom.

The weights are *lent* to the library while it may change them. *Marks* are a few numbers that
travel with the weights, and the *blob* is the small state that a replica offers to joiners.
"""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Generator
from time import monotonic
from typing import Any, NamedTuple

from .._base import regime
from .._base.model_version import VersionTracker
from .._checkpoint.global_copy import GlobalCopy
from .._model.samples import Sample
from .._native import declarations as c
from .._native.course import STEP_MAX, Course, Saved
from .._native.replica import Replica
from .._native.result import Result
from .._state.handover import Handover, read_blob
from .._state.parts import State
from .lr_monitor import LearningRateMonitor
from .symptoms import Symptoms
from .writer import announce

_log = logging.getLogger("weightmesh")

NO_EXCHANGE = Result(in_mesh=True)
_SHARE_SECONDS = 0.5  # the blob is renewed at most this often; a join takes longer than that
# After two steps the state knows which schedulers count steps. So these are always shared.
_FIRST_SHARES = 3
_LOSS_SECONDS = 0.5  # reading a tensor may wait for the GPU, so operators get one loss this often

Stages = Generator[None, None, None]  # the library resumes it at each stage


class Sync(NamedTuple):
    """An entry, a round or a global average that has ended."""

    result: Result
    step_before: int  # of the course
    event: dict[str, Any]  # the fields that describe it to the course
    blob: Saved | None  # what has come with the run's weights, if those have replaced ours


class Training:
    """Keeps the model, the script's state and the course together. Every rank runs the same."""

    def __init__(
        self,
        replica: Replica,
        weights: Any,
        state: State,
        handover: Handover,
        course: Course,
        version_tracker: VersionTracker,
    ) -> None:
        self.replica, self.weights, self.state = replica, weights, state
        self.handover, self.course, self.version_tracker = handover, course, version_tracker
        self.run_steps = 0  # the length of the run, if a loop has named it
        self.own_steps = 0  # of the trainer, since the last global average of its EMA and the like
        self.out_of_reach = 0.0  # as in Mesh
        self.is_replaced = False  # the weights, and the library does not know that yet
        # Some weights as the mesh has left them. None: the script has changed them since.
        self.sample: Sample | None = None
        self.takes_samples = course.is_auto  # only the Mesh's own checkpoints need them
        self._symptoms = Symptoms(replica.options)
        self._rates = rates = LearningRateMonitor()
        self._shared_step = 0  # of the last sync
        self._shares = self._logged_regime = 0
        self._share_at = self._show_loss_at = 0.0
        if course.has_local_steps or replica.options.wire in (c.MOD8, c.MOD4):
            weights.watch_checkpoints()
        if course.is_auto:
            weights.sum_decays()
        weights.warn_of_host_copies()
        if weights.optimizers is not None:
            weights.optimizers.state_parts = state.parts()
        # `self` in these two would keep a dropped Mesh in its run.
        course.show_notice = lambda text: rates.show_notice(
            text, weights.optimizers.rate() if weights.optimizers else 0, state.has_scheduler
        )
        course.fetch_records = lambda: replica.on_all(lambda: read_blob(replica.fetch()))

    # --- One step ---

    def step(self, loss: Any, stop: int | None) -> Result:
        """Counts a step of the trainer, and runs the rounds that are due.

        `stop` is the end of the trainer's loop over Mesh.until, or None if the trainer counts steps
        itself. Within such a loop, a slow replica's step may stand for several steps of the run.
        """
        counted_from = self.course.step
        rounds: list[Result] = []

        def stages() -> Stages:
            self._follow_count(counted_from)
            yield from self.round_stages(rounds, in_step=True)

        self.own_steps += 1
        self._show_loss(loss)
        run_steps = int(min(max(self.run_steps, 0), STEP_MAX))
        self.drive(c.EventKind.STEP, stages(), stop, run_steps=run_steps, **self._read_loss(loss))
        if not rounds:  # so no stage has run
            self._follow_count(counted_from)
            self.replica.serve()
        elif self.takes_samples:
            self.sample = self.weights.sample(is_after_call=True)
        result = functools.reduce(_summed, rounds) if rounds else NO_EXCHANGE
        if result.rejoined and stop is None:
            self.state.prepare_rewind()
        if result.in_mesh and rounds:
            self._rates.check_spread(self.course)
        is_early_round = bool(rounds) and self._shares < _FIRST_SHARES
        if result.in_mesh and (is_early_round or monotonic() >= self._share_at):
            self.share(in_step=True)
        return result

    def drive(
        self, kind: c.EventKind, stages: Stages | None = None, stop: int | None = None, **event: Any
    ) -> c.Plan:
        """Gives the course an event, and returns its new plan."""
        self.replica.lend_handle(self.course.call)
        try:
            with self.replica.waiting:
                return self.course.drive(kind, stages, stop, **event)
        finally:
            if stages is not None:
                stages.close()

    def _follow_count(self, counted_from: int) -> None:
        """The course has counted a step. The schedulers take the steps that it has skipped."""
        course = self.course
        self.state.skip(course.step - counted_from - 1)
        self.version_tracker.step = course.step
        if self._rates.is_due(course.step) and self.weights.optimizers is not None:
            self._rates.publish(self.weights.optimizers.rate(), course)

    def round_stages(self, rounds: list[Result], in_step: bool) -> Stages:
        """Runs each round that is due, and appends its result to `rounds`."""
        course, replica, weights = self.course, self.replica, self.weights
        while True:
            train_seconds = 0.0
            if course.has_local_steps:
                weights.wait()  # for the GPU, whose time belongs to the training
                train_seconds = course.event.train_seconds = course.lap()
            step_before = course.step
            with weights.lent(by_touch=bool(replica.options.touch)):
                self.report_loads()
                replica.lend_handle(course.call)
                yield  # the library exchanges the weights
                result = replica.exchange(course, status=course.call.status)
                sync = self.describe(result, step_before, fetches_blob=False)
                course.describe(**sync.event)
                yield  # it finds the run's step
                self.follow(sync, in_step=in_step, train_seconds=train_seconds)
                yield  # it plans the next round, and takes the outer step of a whole model
                self.state.skip(course.plan.skipped)  # a slow replica may sit a whole stride out
            course.lap()
            if result.arrived:
                self.out_of_reach = result.out_of_reach
            rounds.append(result)
            yield  # it returns, unless another round is due

    def report_loads(self) -> None:
        """Tells the library of weights that the script has loaded since the last sync.

        An outer step would take the jump to a checkpoint for progress, and continue it. But a load
        before each round is a part of the training. With "auto" the library finds that out itself.
        """
        load = self.weights.take_loads()
        if self.is_replaced or (load and (self.course.is_auto or not load.is_habit)):
            self.replica.reset_outer(None if self.is_replaced else load.tensors)
            self.is_replaced = False

    # --- After a round, an entry or a global average ---

    def describe(self, result: Result, step_before: int, fetches_blob: bool) -> Sync:
        """Prepares the course's event. With `fetches_blob`, a joiner asks for the newest blob.

        That does not suit a round, because there the others may have gone on since the join.
        """
        replica, blob, newest = self.replica, None, None
        if result.rejoined:
            blob = (read_blob(replica.fetch()) if fetches_blob else None) or read_blob(replica.blob)
            of_ranks = filter(None, replica.on_all(lambda: blob))
            newest = max(of_ranks, key=lambda each: each["step"], default=None)
        event = {
            "in_mesh": result.in_mesh,
            "rejoined": result.rejoined,
            "has_founded": bool(result.start_id),
            "rounds_before": result.rounds_before,
            "round": result.round,
            "step": result.step,
            "heard_step": result.heard,
            "marks": tuple(result.marks),
            "record": newest,
        }
        if result.round and not result.heard:
            event["replicas"] = min(replica.on_all(lambda: replica.totals.replicas))
        return Sync(result, step_before, event, blob)

    def follow(
        self, sync: Sync, *, in_step: bool = False, is_entry: bool = False, train_seconds: float = 0
    ) -> None:
        """Moves the script's state to the step that the course has found."""
        course, result, weights = self.course, sync.result, self.weights
        goes_back = course.step < sync.step_before and not (result.rejoined or is_entry)
        self.state.skip(course.step - sync.step_before if goes_back else course.plan.skipped)
        if goes_back and in_step:  # the steps beyond the run's end must not rank its checkpoint
            self.version_tracker.note_replaced()
        self._follow_standing(result, is_entry)
        if result.rejoined:
            self.replica.on_all(lambda: self.handover.take(sync.blob, course.step, in_step))
            self._share_at = 0.0
        if result.healed and weights.optimizers is not None:
            weights.after_store.append(weights.optimizers.heal)
        if result.refused:
            weights.suspect_infinities()
        self._symptoms.look(result, self.replica.totals.replicas, sync.step_before, course.step)
        if course.has_local_steps:
            self._report_measurements(result, train_seconds)

    def _follow_standing(self, result: Result, is_entry: bool) -> None:
        """Notes whether the weights are still the run's, which ranks their checkpoint."""
        tracker, step = self.version_tracker, self.course.step
        was_apart = tracker.is_apart
        if result.in_mesh or result.rejoined:
            self.replica.options.outside_steps = 0
        # The library lowers the shared step of a loop that outlasts the run's last consensus.
        has_outlasted = result.is_apart and result.shared_step < self._shared_step
        if result.rejoined or (result.in_mesh and has_outlasted):
            tracker.note_replaced()
        self._shared_step = result.shared_step
        tracker.follow(step, min(result.shared_step, step), result.is_apart or not result.in_mesh)
        if is_entry or tracker.is_apart != was_apart:
            announce(tracker)

    def _report_measurements(self, result: Result, train_seconds: float) -> None:
        """All ranks give the course what the first one has measured, so that theirs stay equal."""
        totals, weights = self.replica.totals, self.weights
        own = {
            "replicas": totals.replicas,
            "last_round": totals.last_round,
            "local_steps": totals.local_steps,
            "is_from_scratch": totals.is_from_scratch,
            "regime": totals.regime,
            "is_warming_up": self.state.is_warming_up(),
            "has_arrived": bool(result.arrived),
            "transfer_seconds": result.transfer_seconds,
            "train_seconds": train_seconds,
        }
        measured = self.replica.on_all(lambda: own)[0]
        self.course.describe(**measured)
        if weights.output_moments is not None:
            is_pretraining = measured["regime"] == regime.NUMBERS["pretraining"]
            weights.output_moments.set_replicas(measured["replicas"] if is_pretraining else 1)
        is_new_regime = totals.updates and totals.regime not in (0, self._logged_regime)
        if is_new_regime and weights.ranks.rank == 0:
            self._logged_regime = totals.regime
            _log.info("%s", regime.describe(totals.regime))

    def share(self, in_step: bool) -> None:
        """Renews the blob. `in_step` says that the script has yet to step its schedulers."""
        record = {"id": self.replica.totals.id, **self.course.record()}
        self.replica.share(self.handover.blob(record, in_step))
        self._shares += 1
        self._share_at = monotonic() + _SHARE_SECONDS

    # --- Reported numbers ---

    def report(self, name: str, value: Any) -> None:
        self.replica.report(name, _number(value))
        if name == "loss" and (event := self._read_loss(value)):
            self.drive(c.EventKind.MARKS, **event)

    def _show_loss(self, loss: Any) -> None:
        if loss is None or (not isinstance(loss, float) and monotonic() < self._show_loss_at):
            return
        self._show_loss_at = monotonic() + _LOSS_SECONDS
        with contextlib.suppress(TypeError, ValueError, RuntimeError):  # it is no single number
            self.replica.tell(c.TELL_LOSS, _number(loss))

    def _read_loss(self, loss: Any) -> dict[str, Any]:
        """Fields of an event. Reading waits for the GPU, so it is done only while it matters."""
        if loss is None or not self.course.plan.wants_loss:
            return {}
        return {"has_loss": 1, "loss": _number(loss)}

    # --- The global model of "auto", for checkpoints ---

    def has_untouched_global_model(self) -> bool:
        """Whether there is one, and the script has changed no weights since its last step."""
        sample = self.sample
        if sample is None or self.version_tracker.has_left:
            return False
        take_sample = functools.partial(self.weights.sample, is_after_call=False)
        try:
            return all(self.replica.on_all(lambda: sample.equals(take_sample())))
        except ValueError:  # the model has other tensors by now
            return False

    def global_copy(self) -> GlobalCopy | None:
        """None if a checkpoint should hold this rank's own weights."""
        has_unreported_load = self.is_replaced or self.weights.has_loads()
        if has_unreported_load or not self.replica.read_global(0, 0, 0):
            return None
        return GlobalCopy(self.weights.stretches(), self.replica.read_global)


def _number(value: Any) -> float:
    return float(value.item() if hasattr(value, "item") else value)


def _summed(first: Result, second: Result) -> Result:
    """Of two rounds in one step."""
    return second._replace(
        round=second.round or first.round,
        rejoined=first.rejoined or second.rejoined,
        segments=first.segments + second.segments,
        arrived=first.arrived + second.arrived,
        wait_seconds=first.wait_seconds + second.wait_seconds,
    )
