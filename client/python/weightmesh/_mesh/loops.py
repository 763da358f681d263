"""Implements the iterators Mesh.until and Mesh.epochs, with which a script writes its loop.

    for step in mesh.until(1000):
        ...
        mesh.step()

Unlike range(), they yield the step count of the whole training *run*. Only Mesh.step advances it,
and it jumps when this machine resumes, joins late, or skips steps to keep up. A *stop* is the step
at which one loop ends, and `total` is the length of the whole run. The loops tell the checkpoint
logic and the per-epoch schedulers where the script is, and they warn about a loop that never calls
Mesh.step.

`checkpointer` may save, or exit on a signal, in any of its hooks. `schedules` corrects per-epoch
schedulers that the script steps again after loops which a resumed run has already finished. A
LoopEnd has a loop's stop as its `step`, and how many `iterations` the loop has made.
"""

from __future__ import annotations

import contextlib
import logging
from time import monotonic
from typing import TYPE_CHECKING
from collections.abc import Generator, Iterator

from .._checkpoint.saver import LoopEnd
from .._lifecycle.checkpoint_hooks import CheckpointHooks
from .._model.samples import Sample
from .._state.epochs import EpochSchedules

if TYPE_CHECKING:
    from .mesh import Mesh

_log = logging.getLogger("weightmesh")

# A loop that has never called Mesh.step is reported after this many iterations, which is far more
# than gradient accumulation needs.
_IDLE_ITERATIONS_MAX = 1000
# It is reported earlier if the weights change in so many iterations after so many seconds. The
# delay spares a correct loop the cost of sampling the weights.
_IDLE_SECONDS_MAX = 5
_TRAINING_ITERATIONS_MIN = 3


def not_the_final_model(place: str) -> RuntimeError:
    """The error at the end of a training whose last global average lacks the run's best weights."""
    return RuntimeError(
        "other replicas had trained further, and left the run before this one could take their "
        f"weights. So its model, which is in {place}, is not the job's final one. Use theirs"
    )


class _StepWatch:
    """Detects a loop that never calls Mesh.step.

    With gradient accumulation a step takes several iterations, but the weights do not change in
    them. So it counts the iterations that do change a sample of the weights.
    """

    def __init__(self) -> None:
        self._began_at = monotonic()
        self._iterations = self._training_iterations = 0
        self._sample: Sample | None = None

    def warn_if_stuck(self, mesh: Mesh) -> bool:
        """Call it after each iteration without a step. Returns whether it has logged a warning."""
        self._iterations += 1
        if monotonic() >= self._began_at + _IDLE_SECONDS_MAX:
            before = self._sample
            self._sample = mesh._weights.sample(is_after_call=False)
            if before is not None and not before.equals(self._sample):
                self._training_iterations += 1
        is_training = self._training_iterations >= _TRAINING_ITERATIONS_MIN
        if self._iterations < _IDLE_ITERATIONS_MAX and not is_training:
            return False
        _log.warning(
            "the loop has repeated step %d for %d iterations, and nothing is synced, because only "
            "mesh.step() advances it. Call that after optimizer.step()",
            mesh.steps,
            self._iterations,
        )
        return True


class Loops:
    """The loops of one Mesh.

    The Mesh is passed to each method instead of being stored. A reference cycle would keep it in
    its run after the script has dropped it.
    """

    def __init__(self, checkpointer: CheckpointHooks, schedules: EpochSchedules) -> None:
        self._checkpointer, self._schedules = checkpointer, schedules
        self.stop: int | None = None  # of the running loop; None outside a loop
        self.reached: LoopEnd | None = None  # the end of the last loop, until the next step
        self._is_overrun = False  # the last Mesh.step was called at or beyond the stop
        self._awaits_first_step = True  # cleared by the first step, or by the warning

    def note_step(self, step: int) -> None:
        """Mesh.step is called at `step`."""
        self._awaits_first_step = False
        if self.reached is not None and self.stop is None:  # the script trains on outside a loop
            # Later scheduler steps are then real ones, and must not be undone.
            self._schedules.forget_load()
        self._schedules.note_step(step)
        self.reached = None
        self._is_overrun = self.stop is not None and step >= self.stop

    def until(self, mesh: Mesh, stop: int, total: int | None) -> Iterator[int]:
        """Mesh.until. During the loop, a signal's checkpoint waits for the end of a step."""
        with self._checkpointer.busy():
            last_stop = self.reached.step if self.reached is not None else 0
            iterations = yield from self._iterations(mesh, last_stop, stop, total, is_epoch=False)
            # After an overrun it is the script's own steps that have led beyond the stop.
            has_jumped_over_stop = stop < mesh.steps and not self._is_overrun
            if not iterations or has_jumped_over_stop:
                self._schedules.note_past_stop(is_present_step=stop == mesh.steps)
            # Without `total`, any loop may be the last.
            if total is None or stop >= total:
                self._checkpointer.after_end()

    def epochs(self, mesh: Mesh, count: int, steps: int) -> Iterator[tuple[int, Iterator[int]]]:
        """Mesh.epochs. It leaves out the epochs that the run has finished, even after a jump."""
        epoch, total = -1, count * steps
        with self._checkpointer.busy():
            while True:
                epoch = max(epoch + 1, mesh.steps // steps)
                if epoch >= count:
                    break
                self._schedules.begin_epoch(epoch)
                iterations = self._iterations(
                    mesh, epoch * steps, (epoch + 1) * steps, total, is_epoch=True
                )
                with contextlib.closing(iterations):
                    yield epoch, iterations
            # End the run here if no epoch was left, or if the script did not exhaust the last one,
            # as with `zip`.
            if mesh.steps >= total and (self.reached is None or self.reached.step < total):
                end = LoopEnd(step=total, iterations=0, is_overrun=self._is_overrun)
                self._end(mesh, end, total, is_epoch=True)
            self._checkpointer.after_end()

    def _iterations(
        self, mesh: Mesh, last_stop: int, stop: int, total: int | None, is_epoch: bool
    ) -> Generator[int, None, int]:
        """Yields the steps up to `stop`, and returns how many it has yielded."""
        iterations, watch = 0, _StepWatch()
        if mesh.steps < stop:
            self._schedules.begin_loop(mesh.steps, last_stop)
        try:
            while mesh.steps < stop:
                self.stop = stop
                iterations += 1
                self._checkpointer.before_iteration()
                yield mesh.steps
                if self._awaits_first_step and watch.warn_if_stuck(mesh):
                    self._awaits_first_step = False
        finally:
            self.stop = None
        self._end(mesh, LoopEnd(stop, iterations, self._is_overrun), total, is_epoch)
        return iterations

    def _end(self, mesh: Mesh, stop: LoopEnd, total: int | None, is_epoch: bool) -> None:
        """Runs the hooks for the end of a loop, which may also be the end of the run."""
        self.reached = stop
        if total is not None and stop.step < total:
            self._checkpointer.at_stop(is_epoch)
        elif stop.iterations or stop.step == mesh.steps:  # not an empty loop that the run is past
            self._schedules.undo_repeats()
            self._checkpointer.at_end(total is not None)
            if self._checkpointer.saves and mesh._lacks_training:
                raise not_the_final_model("its checkpoint")
