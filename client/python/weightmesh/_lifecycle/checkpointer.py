"""Implements `Mesh(checkpoint=)`: saves periodically, at the end of training, and on signals.

The Mesh calls the hooks of CheckpointHooks on its own thread, to say where the training loop is. At
each such *boundary* the Controller returns a plan: whether to average the replicas' weights,
whether to write, and whether to exit afterwards. CheckpointFile does the write. While there are
unsaved steps, `signals` defers SIGTERM and Ctrl-C until the next boundary.

A loop over Mesh.until saves between two iterations, where the script has also stepped its
schedulers. Unlike a framework's loop, the script's loop may end without notice: by `break`, by an
exception, or by the exit of the process. The unsaved steps are then written by `close` or
`at_exit`.

Within `busy`, each iteration calls `before_iteration`, and each Mesh.step calls `after_step`. A
loop ends with `at_stop` if more training follows, and otherwise with `at_end` and `after_end`.
`close` or `at_exit` comes last.

A plan's `sequel` is what follows its write: for example INTERRUPT passes Ctrl-C on to the script,
and EXIT ends the process after a signal. `file.is_behind()` says that the checkpoint lacks some
training. signals.hold(self) defers signals, `release` ends that for now, and `detach` for good.
`weights.shard` is None unless the model is under FSDP2, where no rank can save alone.
"""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import threading
import weakref
from typing import Callable
from collections.abc import Iterator

from .._base.model_version import ModelVersion
from .._checkpoint.options import CheckpointOptions
from .._checkpoint.saver import Progress, Saver
from .._model.protocol import ModelWeights
from .._native import declarations as c
from .._native.saving import SavePlan
from .._storage.locations import Location, LocationLike, locate, resolved
from .checkpoint_file import CheckpointFile
from .checkpoint_hooks import CheckpointHooks
from .controller import Controller, Interval
from .signals import force_exit_code, is_main_thread, signals
from .writes import Operator

_checkpointers: weakref.WeakSet[Checkpointer] = weakref.WeakSet()


def retire_checkpointers(options: CheckpointOptions | None, model: object) -> None:
    """Stops this thread's earlier meshes from writing if a new Mesh takes their file or model."""
    for checkpointer in tuple(_checkpointers):
        checkpointer.yield_to(options and options.path, model)


class Checkpointer(CheckpointHooks):
    """The checkpoint logic of one Mesh. CheckpointHooks documents the hooks.

    `leave` and `agree` are the Mesh's methods to leave the run and to do a global average. `saved`
    is the version that the file already holds of this job, if any.
    """

    saves = True

    def __init__(
        self,
        options: CheckpointOptions,
        saver: Saver,
        weights: ModelWeights,
        operator: Operator,
        leave: Callable[[], None],
        agree: Callable[[], bool],
        saved: ModelVersion | None,
    ) -> None:
        self._path, self._saver, self._weights = options.path, saver, weights
        self._leave = weakref.WeakMethod(leave)  # weak, so that a dropped Mesh still leaves its run
        self._agree = weakref.WeakMethod(agree)
        interval = Interval(options.every_seconds, options.has_interval)
        self._controller = Controller(weights.ranks, operator, interval)
        self.writes = self._controller.writes
        self.file = CheckpointFile(options, saver, weights, self._controller, saved)
        self._process, self._thread = os.getpid(), threading.get_ident()
        # The progress when the last loop ended and saved. The next iteration clears it.
        self._progress_at_loop_end: Progress | None = None
        self._busy_depth = 0  # the nesting of `busy` blocks
        self._steps_in_iteration = 0
        # More training is expected although no loop runs, as between two plain calls of Mesh.step.
        # Signals then stay deferred outside `busy`, until the next boundary.
        self._awaits_step = False
        self._is_closed = False
        _checkpointers.add(self)
        with self.busy():  # catches the signals before a data loader forks its workers
            pass

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        """Surrounds each loop and each call of the Mesh. Signals are deferred within it."""
        self._busy_depth += 1
        if self._busy_depth == 1 and self._is_open():
            signals.hold(self)
        try:
            yield
        finally:
            self._busy_depth -= 1
            is_training = self._busy_depth or self._awaits_step
            if self._is_open() and not is_training and not sys.is_finalizing():
                self._become_idle()

    def before_iteration(self) -> None:
        """A loop is about to yield its next step, so the model and schedulers are at one step."""
        self._steps_in_iteration = 0
        self._awaits_step = False
        # The script may have stepped a scheduler since the last loop saved.
        is_outdated = self._progress_at_loop_end not in (None, self._saver.progress())
        self._progress_at_loop_end = None
        self._handle_boundary(c.Boundary.BETWEEN_STEPS, is_outdated)

    def after_step(self, in_loop: bool) -> None:
        """Saves or exits right after Mesh.step, unless the loop's next iteration will do that."""
        self._steps_in_iteration += 1
        self._awaits_step = not in_loop
        self._progress_at_loop_end = None
        # Ctrl-C must raise here, inside the loop's body, where the script can catch it. With
        # several ranks, that is possible only after they have agreed on it.
        is_interrupted = self._weights.ranks.count == 1 and signals.is_interrupted()
        is_interrupted |= bool(self._controller.events.is_interrupted)
        # The step time decides how long Ctrl-C may be deferred.
        signals.interrupt.note_step()
        # A loop normally saves in `before_iteration`, unless its body takes several steps.
        if not in_loop or self._steps_in_iteration > 1 or is_interrupted:
            self._handle_boundary(c.Boundary.AFTER_STEP)

    def at_stop(self, is_epoch: bool) -> None:
        """A loop has reached its last step, and more training follows."""
        self._awaits_step = not is_epoch
        if is_epoch:
            plan = self._handle_boundary(c.Boundary.EPOCH_END)
            if plan.write:
                self.file.mark_outdated()  # the script's end-of-epoch code may change any state

    def at_end(self, is_sure: bool) -> None:
        """A loop has ended that may be the last. `is_sure`: the script gave the run's length."""
        self._handle_boundary(c.Boundary.RUN_END)
        self._progress_at_loop_end = self._saver.progress()
        # The script may be about to step an epoch scheduler, and a resume needs that result.
        self._awaits_step = not is_sure and self._saver.has_epoch_schedule()

    def after_end(self) -> None:
        """The last loop is about to return, after the script's end-of-epoch code."""
        if not self._awaits_step:
            self._handle_boundary(c.Boundary.AFTER_RUN)

    @contextlib.contextmanager
    def saving(self, path: LocationLike) -> Iterator[None]:
        # Mesh.save to our own path replaces the running write, and counts as our checkpoint.
        is_own = resolved(locate(path)) == resolved(self._path)
        if is_own:
            self.file.cancel()
        yield
        if is_own:
            self.file.mark_saved()
            self.writes.note(None)

    def close(self) -> None:
        """Writes the unsaved steps. Then it raises for a deferred signal or a failed write."""
        if not self._is_open():
            return
        error = sys.exc_info()[1]
        has_failed = bool(error.code) if isinstance(error, SystemExit) else error is not None
        signal_number = self._finish(has_failed)
        # `handled_signal` is set if the script's own handler has run, and chose not to exit.
        if signal_number and error is None and not self._controller.handled_signal:
            raise SystemExit(128 + signal_number)
        # Otherwise the script goes on, as it may have more to save. Only its exit code is set.
        if signal_number and not has_failed:
            force_exit_code(128 + signal_number)
        if self.writes.error is not None and error is None:
            raise self.writes.error

    def yield_to(self, path: Location | None, model: object) -> None:
        """Stops writing if a new Mesh on this thread uses the same `path` or `model`."""
        is_taken = path == self._path or model is self._weights.model
        if is_taken and self._is_open() and self._thread == threading.get_ident():
            self.file.wait()
            self._is_closed = True
            signals.release(self)

    # --- the protocol signals.Holder, for an object that defers signals until it has saved ---

    def is_busy(self) -> bool:
        """A sharded model is always busy, because one rank cannot save in its signal handler."""
        return bool(self._busy_depth or self._awaits_step) or self._weights.shard is not None

    def write_unsaved_steps(self) -> None:
        self.file.write_unsaved_steps()

    def at_exit(self) -> None:
        """Finishes the writes as Python exits. A signal or a failed write sets the exit code."""
        has_failed = hasattr(sys, "last_value")  # Python sets it after an uncaught exception
        if self._weights.shard is not None and self.file.is_behind() and not has_failed:
            has_failed = True  # the other ranks may never come
            self.file.warn_of_unsaved_steps("under FSDP2 one rank cannot write at its exit")
        try:
            signal_number = self._finish(has_failed)
        except SystemExit:  # of the script's handler
            signal_number = signal.SIGTERM
        except KeyboardInterrupt:
            signal_number = signal.SIGINT
        if signal_number:
            force_exit_code(128 + signal_number)
        elif self.writes.error is not None and not has_failed:
            force_exit_code(1)

    # --- private methods ---

    def _is_open(self) -> bool:
        return not self._is_closed and self._process == os.getpid()

    def _handle_boundary(self, boundary: c.Boundary, is_outdated: bool = False) -> SavePlan:
        """Asks the Controller for a plan, and carries it out. Raises if the script must end."""
        if not self._is_open():
            return SavePlan()
        signals.hold(self)
        controller = self._controller
        in_step = boundary == c.Boundary.AFTER_STEP
        plan = controller.decide(boundary, is_outdated)
        if plan.averages or boundary == c.Boundary.RUN_END:
            self.file.cancel()  # an upload would compete with the average for the link
            agree = self._agree()  # None if the Mesh has been dropped
            is_agreed = plan.averages and agree is not None and agree()
            self.file.write_together(plan, is_agreed, in_step)
        elif plan.sequel == c.Sequel.INTERRUPT:
            # A deferred Ctrl-C does not time out during this write.
            with signals.interrupt.saving():
                self.file.write(plan, in_step)
        elif plan.write:
            self.file.write(plan, in_step)
        if plan.sequel == c.Sequel.EXIT:
            self._leave_run()  # the others must not wait for the disk
        controller.conclude(plan.sequel, controller.announce_resume, self._release)
        return plan

    def _leave_run(self) -> None:
        was_closed, self._is_closed = self._is_closed, True
        if not was_closed and (leave := self._leave()):
            leave()

    def _release(self) -> None:
        try:
            self._leave_run()
        finally:
            signals.detach(self)

    def _finish(self, has_failed: bool) -> int:
        """Writes the unsaved steps, and closes. Returns the signal that ends the script, or 0.

        After a failure it writes only if a signal was the cause, because the model may be corrupt.
        """
        self._busy_depth += 1  # for good, so that no signal handler starts a second write
        is_unfinished = self.file.is_behind() or self._awaits_step
        can_save_alone = self._weights.shard is None  # after a signal other ranks may be anywhere
        if not has_failed or (signals.is_signalled() and can_save_alone):
            self.write_unsaved_steps()
        self.file.wait()
        # A signal that comes after a finished training does not change the exit code.
        number = self._controller.handled_signal
        if not number:
            received = signals.received()
            number = received if is_unfinished else 0
        self._is_closed = True
        try:
            if number:
                signals.run_script_handlers()
        finally:
            signals.detach(self)
        return number

    def _become_idle(self) -> None:
        """Control returns to the script outside any loop, so a deferred signal can take effect."""
        controller = self._controller
        if signals.is_signalled() and self.file.is_behind():
            # Remembers the signal for the exit code, which `_finish` chooses.
            controller.handled_signal = signals.received()
            if self._weights.shard is None:
                with signals.interrupt.saving():
                    self.write_unsaved_steps()
        # Keep deferring signals as long as something remains to be saved or finished.
        is_needed = self.writes.is_running() or self.file.is_behind() or controller.handled_signal
        if not is_needed or not is_main_thread():  # another thread may never poll for signals again
            signals.release(self)
        if signals.is_interrupted() and isinstance(sys.exc_info()[1], GeneratorExit):
            # The script has left a loop early, and Python ignores exceptions while it closes the
            # generator. So Ctrl-C is delivered a moment later.
            signals.interrupt.hurry()
        else:
            signals.act_if_idle()
