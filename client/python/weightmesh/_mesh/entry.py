"""Entry: takes a replica into its run, as one of the *founders* that start it, or as a joiner.

The library gives all founders the most trained weights. Python then compares their checkpoints
(_checkpoint/resumption.py), and copies the state that belongs to those weights.
"""

from __future__ import annotations

import logging
from typing import Any

from .._base.advice import ABOUT_MESH_CALLS
from .._checkpoint.resumption import Resumption
from .._native import declarations as c
from .._native.course import Saved
from .._native.result import Result
from .._native.retry import Tries
from .._native.transfer import TransferError
from .._state.pretrained import SIGNAL_STEP, TAKEN, Pretrained
from .._values.packing import fingerprint
from .training import Stages, Sync, Training

_log = logging.getLogger("weightmesh")

_SAMPLES = 4096  # so many elements of each tensor show whether an entry has replaced the weights


class Entry:
    """`knows_step`: the script has told its step or named a checkpoint, so 0 means a new model.

    `has_own_file`: it resumes weights that no consensus has made equal to the others'.
    """

    def __init__(
        self, training: Training, resumption: Resumption, knows_step: bool, has_own_file: bool
    ) -> None:
        self.has_dropped_checkpoint = False  # weights that were trained outside the run are gone
        self._training, self._resumption = training, resumption
        self._knows_step, self._has_own_file = knows_step, has_own_file
        self._step = 0  # of the weights with which this replica has come
        self._is_replaced = False  # by other weights of that step, or of any if it is 0
        # Without a known step, the steps that the optimizer has taken rank the weights.
        self._taken = 0
        self._pretrained: Pretrained | None = None

    def run(self, step: int, record: Saved | None) -> None:
        """`record` is the course's, from the checkpoint of `step`. Raises as `resolve_start`."""
        training, course, replica = self._training, self._training.course, self._training.replica
        self._step = step
        course.drive(c.EventKind.RESUME, record=record, step=step)
        if not self._knows_step and training.weights.optimizers is not None:
            self._taken = max(replica.on_all(training.weights.optimizers.steps_taken))
        copies_first = replica.options.allow_different_init == c.COPY_FIRST
        if self._taken and copies_first and replica.options.replicas_min > 1:
            self._pretrained = Pretrained(training.weights, self._taken)
        result, record = self._enter_with_retries(record)
        if most_taken := (record or {}).get(TAKEN, 0):  # of the founder whose weights have won
            result, record = result._replace(step=0), None
            # To replace a global model costs an exchange in 32 bits, as much as 16 usual ones.
            training.is_replaced = not course.is_auto or any(
                replica.on_all(lambda: training.handover.has_set_weights)
            )
            self._is_replaced = self._pretrained is None or bool(self._pretrained.replaced())
        if self._is_replaced:
            self._log_replaced(result.step, most_taken)
        if result.start_id:
            course.drive(c.EventKind.RESUME, record=record, step=result.step)
        sync = training.describe(result, course.step, fetches_blob=True)
        training.drive(c.EventKind.AFTER_ENTRY, self._stages(sync), **sync.event)
        if course.is_auto:  # the library computes outer steps already during the first step
            replica.set_streaming(course.streaming())

    def _enter_with_retries(self, record: Saved | None) -> tuple[Result, Saved | None]:
        """Returns the record that belongs to the run's weights, too."""
        training, replica = self._training, self._training.replica
        tries, yields = Tries(c.Setback.FOUNDER_LOST), self._resumption.needs_run_job
        position = training.course if self._pretrained is None else Result(False, SIGNAL_STEP)
        while True:
            entered_step = position.step
            result = self._enter(position, yields)
            try:
                if self._resumption.resolve_start(
                    replica, training.handover, training.version_tracker, result, entered_step
                ):  # the job starts over
                    training.course.drive(c.EventKind.RESUME, step=0)
                    self._step, self._is_replaced = 0, False
                return result, self._copy_state(result, record)
            except TransferError as error:  # a founder was lost
                replica.leave()
                if not tries.await_next():
                    problem = f"the replicas could not copy their state: {error}"
                    raise RuntimeError(problem) from None

    def _enter(self, position: Any, yields: bool) -> Result:
        """Calls the library, and finds out whether that has changed the weights."""
        weights, replica = self._training.weights, self._training.replica
        with weights.lent():
            weights.hide_infinities()
            before = fingerprint(weights.all(), _SAMPLES)
            result: Result = replica.enter(position, yields)
            has_changed = fingerprint(weights.all(), _SAMPLES) != before
        self._is_replaced |= self._step in (0, result.step) and has_changed
        if self._step and any(replica.on_all(lambda: has_changed)):
            self._resumption.note_replaced()
            if replica.options.outside_steps and result.step < self._step:
                self.has_dropped_checkpoint = True
                self._training.course.drive(c.EventKind.RESUME, step=0)
        return result

    def _copy_state(self, result: Result, record: Saved | None) -> Saved | None:
        """Gives all founders the state of the one whose weights have won. Returns its record."""
        training, replica = self._training, self._training.replica
        own_step, may_differ = training.course.step, bool(replica.options.allow_different_init)

        def copy() -> Saved | None:
            if not result.start_id:
                return record
            with replica.waiting:
                founders = result.start_id, replica.replicas()
                winners = training.handover.start(
                    *founders, own_step, result.step, may_differ, record, self._pretrained
                )
            if result.step > own_step and TAKEN not in (winners or ()):
                level = logging.INFO if self._has_own_file else logging.WARNING
                text = "this replica has come with step %d, and goes on from another's step %d"
                _log.log(level, text, own_step, result.step)
            return winners

        of_first_rank: Saved | None = replica.on_all(copy)[0]
        return of_first_rank

    def _stages(self, sync: Sync) -> Stages:
        training, course = self._training, self._training.course
        training.follow(sync, is_entry=True)
        if course.has_local_steps:
            with training.weights.lent():
                training.replica.lend_handle(course.call)
                yield  # the library plans the first round, and its outer optimizer begins
            course.lap()
        else:
            yield
        training.share(in_step=False)
        yield
        yield from training.round_stages([], in_step=False)  # a joiner learns the step that way

    def _log_replaced(self, run_step: int, most_taken: int) -> None:
        text = (
            f"this replica came with step {self._step}, and another's weights of step {run_step} "
            "have replaced its own"
        )
        if most_taken:
            text = (
                f"this replica's optimizer has taken {self._taken} steps. Another's has taken "
                f"{most_taken} steps, and those weights have replaced its own. Give Mesh "
                "start_step, so that the step and `state` come with them"
            )
        elif self._step:
            text += '. With init="own" the replicas of one step keep theirs'
        else:
            trained = f", although its optimizer has taken {self._taken} steps"
            text += trained if self._taken else ", which is right for a new model"
            text += (
                ". Give Mesh start_step, so that the most trained weights win: a checkpoint's "
                "step, or else 0"
            )
        is_expected = self._knows_step and (not self._step or self._has_own_file)
        level = logging.INFO if is_expected else logging.WARNING
        _log.log(level, "%s", text, extra=ABOUT_MESH_CALLS)
