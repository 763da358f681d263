"""Keeper: decides when the file of `Mesh(checkpoint=)` is written. It lives on the Mesh's thread.

Writes by the clock, after a signal and for an operator need no other replica. While the training
goes on they hold the global model, if there is one. A last write holds the replica's own weights,
which also have the steps that are in no exchange yet. Only an operator's stop begins with a
consensus. All take place between two turns of the loop, where the script has stepped its
schedulers, too. Only a write beside the training needs a copy.
"""

from __future__ import annotations

import contextlib
import functools
import logging
import math
import os
import signal
import sys
import threading
import weakref
from time import monotonic, time
from typing import Any, Callable, Iterator, NoReturn

from .._native.replica import Request
from .._standing import ModelVersion
from ..launcher.messages import JOB_IS_OVER
from .capture import NoRoom
from .election import Election
from .lease import Lease
from .no_keeper import NoKeeper
from .places import Named, Place, locate, resolved
from .saver import Progress, Saver
from .signals import force_exit_code, is_main_thread, signals
from .terms import Terms

_log = logging.getLogger("weightmesh")

_RETRY_SECONDS = 60.0
# A signal waits for the work at an epoch's end, and SIGKILL may come first. That costs at most this
# much training.
_AT_RISK_SECONDS = 60.0

_keepers: weakref.WeakSet[Keeper] = weakref.WeakSet()


def retire_keepers(terms: Terms | None, model: Any) -> None:
    """A new Mesh takes this file and this model, so earlier ones of this thread write no more."""
    for keeper in tuple(_keepers):
        keeper.yield_to(terms and terms.path, model)


class Keeper(NoKeeper):
    """`leave` and `agree` are methods of the Mesh. `saved` is what the file holds of this job."""

    def __init__(
        self,
        terms: Terms,
        saver: Saver,
        weights: Any,
        replica: Any,
        leave: Callable[[], None],
        agree: Callable[[], bool],
        saved: ModelVersion | None,
    ) -> None:
        self._terms, self._saver, self._weights, self._ranks = terms, saver, weights, weights.ranks
        self._leave = weakref.WeakMethod(leave)  # a Mesh that is dropped leaves its run
        self._agree = weakref.WeakMethod(agree)
        self._replica = replica
        # What an operator newly asks of any rank. Only a rank with a daemon has a ticket.
        self._request, self._is_asked = Request(), False
        self._answers: int | None = None  # the ticket, or 0, of a write that is not reported yet
        self._process, self._thread = os.getpid(), threading.get_ident()
        progress = saver.progress()
        self._saved = progress if progress.step == (saved.step if saved else 0) else None
        # If the training ends without a step, the file has the final model already.
        self._final = self._saved if saved and saved.is_agreed else None
        self._ended_with: Progress | None = None  # of the write at a loop's end, until a turn
        self._written_at = monotonic()
        self._shapes = _shapes_of(weights.model)
        self._writer: threading.Thread | None = None
        self._election: Election | None = None
        self._known_step = progress.step  # of the last write that has set `_written_at`
        self._has_told_stall = False
        self._error: Exception | None = None  # of the last write
        self._depth = 0  # of `busy`
        self._lacks_local_steps = False  # the last write was of the global model
        self._steps_in_turn = 0
        self._awaits_step = False  # the training goes on outside a loop
        self._ends_by = 0  # the signal that has cut the training short
        self._is_interrupted = False  # Ctrl-C waits on any rank
        self._is_closed = False
        _keepers.add(self)
        replica.poll_request()  # from now on operators may ask
        with self.busy():  # catches the signals before a data loader forks its workers
            pass

    @contextlib.contextmanager
    def busy(self) -> Iterator[None]:
        self._depth += 1
        if self._depth == 1 and self._is_open():
            signals.hold(self)
        try:
            yield
        finally:
            self._depth -= 1
            if self._is_open() and not (self._depth or self._awaits_step or sys.is_finalizing()):
                self._become_idle()

    def before_turn(self) -> None:
        self._steps_in_turn, self._awaits_step = 0, False
        self._look(in_step=False)

    def after_step(self, in_loop: bool) -> None:
        self._steps_in_turn += 1
        self._awaits_step = not in_loop
        # Ctrl-C raises here, inside the loop's body, where the script may catch it.
        is_interrupted = (
            signals.is_interrupted() if self._ranks.count == 1 else self._is_interrupted
        )
        signals.interrupt.note_step()
        if not in_loop or self._steps_in_turn > 1 or is_interrupted:
            self._look(in_step=True)

    def at_stop(self, is_epoch: bool) -> None:
        self._awaits_step = not is_epoch
        if is_epoch and self._is_open():
            number, is_due, _ = self._ask_ranks(_AT_RISK_SECONDS)
            if number or is_due or self._is_interrupted:
                self._write(in_step=False, is_last=bool(number or self._is_interrupted))
                self._saved = None  # the work that follows may change any state

    def at_end(self, agree: Callable[[], bool], is_sure: bool) -> None:
        if not self._is_open():
            return
        self._await_writer()
        number, _, _ = self._ask_ranks(math.inf)
        agreed = not (number or self._is_interrupted) and agree()
        self._ended_with = self._saver.progress()
        if self._final == self._ended_with._replace(is_agreed=False):
            self._saved = self._ended_with
        else:
            self._write_now(agreed, in_step=False)
        # The script is about to step that scheduler, and a resume needs the result.
        self._awaits_step = not is_sure and self._saver.has_epoch_schedule()

    def after_end(self) -> None:
        if self._is_open() and not self._awaits_step:
            number, _, _ = self._ask_ranks(math.inf)
            if number:
                self._end(number, in_step=False)
            if self._is_interrupted:
                self._interrupt(in_step=False)

    @contextlib.contextmanager
    def saving(self, path: Named) -> Iterator[None]:
        self._await_writer()
        yield
        if resolved(locate(path)) == resolved(self._terms.path):
            self._written_at, self._saved, self._error = monotonic(), self._saver.progress(), None
            self._lacks_local_steps, self._known_step = False, self._saved.step

    def close(self) -> None:
        if not self._is_open():
            return
        error = sys.exc_info()[1]
        code = error.code if isinstance(error, SystemExit) else error is not None
        number = self._finish(has_failed=bool(code))
        if number and error is None and not self._ends_by:
            raise SystemExit(128 + number)
        if number and not code:  # the script may have more to save
            force_exit_code(128 + number)
        if self._error is not None and error is None:
            raise self._error

    def yield_to(self, path: Place | None, model: Any) -> None:
        is_taken = path == self._terms.path or model is self._weights.model
        if is_taken and self._is_open() and self._thread == threading.get_ident():
            self._await_writer()
            self._is_closed = True
            signals.release(self)

    # --- as a holder of signals ---

    def is_busy(self) -> bool:
        return bool(self._depth or self._awaits_step) or self._weights.shard is not None

    def write_rest(self) -> None:
        """Writes the steps of a loop that has not reached its end."""
        self._await_writer()
        if self._has_news() and _shapes_of(self._weights.model) != self._shapes:
            self._warn_of_rest("the script has changed the model's parameters since")
        else:
            self._write(in_step=False)
            self._report()

    def at_exit(self) -> None:
        has_failed = hasattr(sys, "last_value")
        if self._weights.shard is not None and self._has_news() and not has_failed:
            has_failed = True  # the other ranks may never come
            self._warn_of_rest("under FSDP2 one rank cannot write at its exit")
        try:
            number = self._finish(has_failed)
        except SystemExit:  # of the script's handler
            number = signal.SIGTERM
        except KeyboardInterrupt:
            number = signal.SIGINT
        if number or (self._error is not None and not has_failed):
            force_exit_code(128 + number if number else 1)

    # --- the rest ---

    def _is_open(self) -> bool:
        return not self._is_closed and self._process == os.getpid()

    def _has_news(self) -> bool:
        return self._saved != self._saver.progress()

    def _is_writing(self) -> bool:
        return self._writer is not None and self._writer.is_alive()

    def _ask_ranks(self, seconds: float) -> tuple[int, bool, bool]:
        """The signal that any rank has got, whether the last write is older than `seconds`, and
        whether a handler of the script waits. It also renews the operator's request."""
        if self._error is not None:
            seconds = min(seconds, _RETRY_SECONDS)
        is_due = monotonic() >= self._written_at + seconds
        if not self._is_writing():
            self._report()
        ticket, stops = self._replica.poll_request()
        is_new = ticket not in (0, self._answers)
        own = signals.received(), is_due, signals.script_awaits(), is_new, stops
        answers = self._ranks.on_all(lambda: (*own, signals.is_interrupted()))
        numbers, dues, handlers, asks, stoppers, interrupts = zip(*answers)
        self._is_interrupted = any(interrupts)
        self._request, self._is_asked = Request(ticket, any(stoppers)), any(asks)
        return max(numbers), dues[0], any(handlers)

    def _look(self, in_step: bool) -> None:
        if not self._is_open():
            return
        signals.hold(self)
        is_stale, self._ended_with = self._ended_with not in (None, self._saver.progress()), None
        seconds = 0 if is_stale and not in_step else self._terms.every_seconds
        number, is_due, has_handler = self._ask_ranks(seconds)
        if number and has_handler and not self._ends_by:
            # The loop gets one more turn, in which it can see a flag that the handler sets.
            self._ends_by = number
            self._write(in_step)
            self._ranks.on_all(self._await_writer)
            signals.tell_script()
        elif number:
            self._end(number, in_step)
        elif self._request.stops:
            self._stop(in_step)
        elif self._is_interrupted and in_step:
            self._interrupt(in_step)
        elif self._is_asked:
            self._saved = None  # the file may be gone, or not be this replica's
            self._write(in_step, is_last=False)
        elif is_due and not self._is_writing():
            if is_stale or not self._has_news() or self._weights.holders.rank > 0:
                self._write(in_step, is_last=False)
            else:
                self._write_if_elected(in_step)

    def _write_if_elected(self, in_step: bool) -> None:
        """Each step calls it, until this replica or another one has done the write that is due."""
        path, every_seconds, _ = self._terms

        def poll() -> tuple[bool, Any]:
            if self._election is None:
                self._election = self._saver.elect(path, self._known_step, every_seconds)
            return self._election.is_over, self._election.recent

        is_over, recent = self._saver.writers.on_first(poll)
        if not is_over:
            return
        election, self._election = self._election, None
        if recent is None:
            return self._write(in_step, is_last=False, won=election.lease if election else None)
        self._written_at = monotonic() - max(time() - recent.saved_at, 0)
        self._known_step, self._answers, self._error = recent.version.step, 0, None
        self._saver.note_saved(path, recent.version.step)

    def _stop(self, in_step: bool) -> None:
        """Returns only if the write has failed, because an exit would then lose the training."""
        self._await_writer()
        agree = self._agree()
        self._write_now(agree is not None and agree(), in_step)
        if all(self._ranks.on_all(lambda: self._error is None)):
            self._exit("stopped by an operator", JOB_IS_OVER)

    def _interrupt(self, in_step: bool) -> None:
        """The Mesh stays in its run, because the script may catch KeyboardInterrupt."""
        self._is_interrupted = False
        with signals.interrupt.saving():
            self._write(in_step)
            self._ranks.on_all(self._await_writer)
        if self._ranks.rank == 0 and self._error is None:
            step = self._saver.progress().step
            _log.warning(
                "Ctrl-C in step %d: the next start goes on from %s", step, self._terms.path
            )
        signals.pass_interrupt_on()

    def _end(self, number: int, in_step: bool) -> None:
        self._write(in_step, exits=True)
        self._exit(signal.Signals(number).name, 128 + number)

    def _exit(self, cause: str, code: int) -> NoReturn:
        self._is_closed = True
        try:
            if leave := self._leave():  # the others must not wait for the disk
                leave()
            self._ranks.on_all(self._await_writer)  # torchrun ends all ranks when one has ended
            if self._ranks.rank == 0 and self._error is None:
                _log.warning(
                    "%s in step %d: this replica ends, and its next start goes on from %s",
                    *(cause, self._saver.progress().step, self._terms.path),
                )
            signals.tell_script()
        finally:
            signals.give_back(self)
        if not is_main_thread():
            force_exit_code(code)
        raise SystemExit(code)

    def _finish(self, has_failed: bool) -> int:
        """Returns the signal that ends the script."""
        self._depth += 1
        self._await_writer()
        is_cut = self._has_news() or self._awaits_step
        if not has_failed or (signals.is_cause() and self._weights.shard is None):
            self.write_rest()
        number = self._ends_by or signals.received() * is_cut
        self._is_closed = True
        try:
            if number:
                signals.tell_script()
        finally:
            signals.give_back(self)
        return number

    def _become_idle(self) -> None:
        if signals.is_cause() and self._has_news():
            self._ends_by = signals.received()
            if self._weights.shard is None:
                with signals.interrupt.saving():
                    self.write_rest()
        has_duty = self._has_news() or self._ends_by or self._is_writing()
        if not has_duty or not is_main_thread():  # that thread may never look again
            signals.release(self)
        if signals.is_interrupted() and isinstance(sys.exc_info()[1], GeneratorExit):
            signals.interrupt.hurry()  # Python ignores an exception of a loop that it closes
        else:
            signals.act_if_idle()

    def _write(
        self, in_step: bool, is_last: bool = True, exits: bool = False, won: Lease | None = None
    ) -> None:
        """`is_last`: the training may end, so nothing is copied. A thread writes if there is a
        copy, or while the replica `exits`. In a group no rank waits for another. Under FSDP2 all
        ranks write together, before this returns."""
        self._await_writer()
        self._written_at = monotonic()
        if not self._has_news() and not (is_last and self._lacks_local_steps):
            return
        self._saved = self._saver.progress()
        self._known_step = self._saved.step
        self._lacks_local_steps = not is_last and bool(self._replica.options.has_global_model)
        self._answers = 0 if self._request.stops else self._request.ticket  # a stop needs the mean
        if self._weights.holders.rank > 0:
            self._error = None
            return
        with self._noting_failure(), contextlib.ExitStack() as unless_handed_on:
            if won is not None:
                unless_handed_on.callback(won.close)
            if self._saver.writers.holds_on_any(self._replica.awaits_exact()):
                return self._leave_to_others(is_last)
            prepared, goes_on = self._prepare(in_step, goes_on=not is_last)
            write = functools.partial(prepared, won)
            # A second Ctrl-C can end a write only on the main thread.
            needs_this_thread = self._weights.shard is not None or signals.interrupt.is_saving
            if needs_this_thread or not (goes_on or exits):
                return self._run(write)
            self._weights.wait()  # the thread has another CUDA stream
            writer = threading.Thread(target=self._run, args=[write], daemon=False)
            try:
                writer.start()
            except RuntimeError:  # Python may start no thread during its exit
                return self._run(write)
            self._writer = writer
            unless_handed_on.pop_all()

    def _leave_to_others(self, is_last: bool) -> None:
        """A resume might prefer a joiner's rounded weights to the others' exact ones."""
        cause = "this joiner leaves checkpoints to the others until its weights are exact"
        ticket, self._answers = self._answers, None
        if ticket:
            self._replica.report_checkpoint(ticket, 0, "", cause)
        if is_last and self._ranks.rank == 0:
            _log.warning("%s", cause)

    def _prepare(self, in_step: bool, goes_on: bool) -> tuple[Callable[..., None], bool]:
        """The write, and whether the training may go on beside it."""
        arguments = self._terms.path, self._terms.frozen, in_step
        try:
            return self._saver.prepare_own(*arguments, goes_on), goes_on
        except NoRoom as error:
            if not self._has_told_stall:
                _log.warning("the training waits for each checkpoint: %s. Add memory", str(error))
            self._has_told_stall = True
        return self._saver.prepare_own(*arguments, goes_on=False), False

    def _write_now(self, agreed: bool, in_step: bool) -> None:
        """All ranks call it, and it returns when the file is complete. That answers any request."""
        self._written_at, self._saved = monotonic(), self._saver.progress()
        self._lacks_local_steps, self._known_step = False, self._saved.step
        with self._noting_failure():
            path, frozen = self._terms.path, self._terms.frozen
            self._saver.save(path, frozen, agreed, is_asked=False, wants_own=True, in_step=in_step)
            self._error = None
        self._answers = self._replica.poll_request().ticket
        self._report()

    def _report(self) -> None:
        """Tells the daemon how the last write has ended. No write may be running."""
        ticket, self._answers = self._answers, None
        if ticket is not None and self._error is not None:
            self._replica.report_checkpoint(ticket, 0, "", str(self._error) or "no memory")
        elif ticket is not None and self._saver.last is not None:
            self._replica.report_checkpoint(ticket, *self._saver.last)

    def _run(self, write: Callable[[], None]) -> None:
        with self._noting_failure():
            write()
            self._error = None

    def _await_writer(self) -> None:
        election, self._election = self._election, None
        if election is not None:
            election.cancel()
        if self._writer is not None:
            self._writer.join()
        self._report()

    @contextlib.contextmanager
    def _noting_failure(self) -> Iterator[None]:
        try:
            yield
        except (OSError, ValueError, MemoryError, RuntimeError, TypeError) as error:
            if str(error) != str(self._error) and self._ranks.rank == 0:
                _log.error("the checkpoint lags behind the training: %s", str(error) or "no memory")
            # The traceback would keep the copy of the model.
            error.__cause__ = error.__context__ = None
            self._saved, self._error = None, error.with_traceback(None)
        except KeyboardInterrupt:
            self._saved = None
            raise

    def _warn_of_rest(self, cause: str) -> None:
        if self._ranks.rank == 0:
            _log.warning(
                "%s lacks the last steps: %s. Call mesh.leave() right after the training",
                *(self._terms.path, cause),
            )


def _shapes_of(model: Any) -> list[tuple[Any, ...]]:
    named = model.named_parameters() if hasattr(model, "named_parameters") else model.items()
    return [(name, value.shape, value.dtype) for name, value in named]
