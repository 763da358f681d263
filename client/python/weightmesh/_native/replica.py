"""One process's membership in a training run: the C library's calls, and what their status means.

Mesh uses a Replica for everything that involves other machines. A *replica* is one copy of the
model. It *enters* its run, as one of the *founders* that start it or by joining later. Then it
syncs in *rounds*, each of which pulls *segments* of the peers' weights and mixes them into its own.
A *consensus* is a global average. Without a daemon the replica trains on *alone*, and the library
joins the run again by itself when it can.

An argument `position` says where the weights are in the training. It has their `step`, and their
`marks`: numbers that travel with them, of which all replicas keep the maxima. It is the
schedule of syncs (a Course), its plan, or an earlier Result. The calls are `enter`, then `exchange`
or `agree` any number of times, and `leave`. The *blob* is a small record for joiners, `totals` has
the library's counters, and in *lockstep* each replica waits for every round.
"""

from __future__ import annotations

import ctypes
import logging
import os
import time
import sys
import weakref
from typing import Any, Collection, NamedTuple

from . import declarations as c
from . import library as _library
from .library import library
from .metrics import MetricReporter, encode_name
from .result import Result
from .retry import Tries

_log = logging.getLogger("weightmesh")

# A replica that stays alone says so again after this time, if the reason has changed.
_ALONE_SECONDS = 20
_DEFAULT_EPSILON = 1e-6  # a consensus by gossip ends at this mean squared distance to the average


class Request(NamedTuple):
    """What an operator asks of a replica, as in weightmesh_requests."""

    ticket: int = 0  # identifies a request for a checkpoint; 0: there is none
    stops: bool = False


def _on_first(call):
    """Decorates a method that only rank 0 runs, if the replica consists of several processes.

    All ranks call it together, and get rank 0's result, `status`, `blob` and `totals`.
    """

    def together(self, *arguments, **more) -> Result:
        if self._holders.count == 1:
            return call(self, *arguments, **more)

        def lead():
            result = call(self, *arguments, **more)
            blob = self.blob if result.rejoined else b""
            return result, self.status, blob, bytes(self.totals)

        result, self.status, self.blob, totals = self._holders.on_first(lead)
        ctypes.memmove(ctypes.byref(self.totals), totals, len(totals))
        self._replicas_of_group = self.totals.replicas
        return result

    return together


class Replica:
    """Owns the library's handle. The caller loads `weights` before a call, and stores them after.

    Of several processes only rank 0 has a handle. Yet all ranks run the same training, so each
    moves its own optimizers and schedulers.

    `waiting` surrounds each call that may block: it shows progress, and defers signals. `status` is
    "new" until the entry, and then "training", "alone", or "drained" if the daemon shuts down.
    """

    def __init__(self, options: c.Options, weights, waiting):
        self.status = "new"
        self.options = options
        self.blob = b""  # the record for joiners that came with the last weights of the others
        self.totals = c.Totals()  # of the last call
        self.on_all = weights.ranks.on_all
        self._weights = weights
        self._holders = weights.holders  # the ranks that have a copy of these very weights
        self._replicas_of_group = None  # the run's size at the last call of all ranks
        self.waiting = waiting
        self._handle = None
        self._close = lambda: None  # ends the handle
        self._why_alone = ""  # the last reason that was logged
        self._told_alone_at = 0.0
        self._round = 0  # the last round in which this replica has taken part
        self._marks = (ctypes.c_uint64 * c.MARKS)()
        self._done = c.Round()  # the library overwrites it in each call
        self._requests = c.Requests()  # the same
        self._pointers = list(map(ctypes.pointer, (weights.loaded, self._done, self.totals)))
        self._is_quantized = ctypes.c_int()
        self._metrics = MetricReporter()
        self._in_lockstep = options.mode in (0, c.LOCKSTEP)  # 0 is the default
        # weightmesh_exchange waits for its round, and weightmesh_step lets it overlap training.
        waits = self._in_lockstep and not options.fragments
        self._exchange = library().weightmesh_exchange if waits else library().weightmesh_step

    @_on_first
    def enter(self, position, yields: bool = False) -> Result:
        """Founds or joins the run. With `yields` a joiner takes the run's weights at any step.

        The daemon may come up a little later. If the run needs several replicas, this one waits for
        the daemon, because the others cannot start without it.
        """
        function = library().weightmesh_enter_yielding if yields else library().weightmesh_enter
        result = self._attach(function, position)
        if not result.in_mesh and self.options.replicas_min > 1:
            why = _library.message(self._handle).replace("; training goes on alone", "")
            _log.warning("%s; the run needs this replica, so it waits for the daemon", why)
            tries = Tries(c.Setback.NO_DAEMON)
            while not result.in_mesh and tries.await_next():
                result = self._attach(function, position)
        self._update_status(c.OK if result.in_mesh else c.ALONE)
        # All founders have copied one replica's weights, so NaN there would ruin the whole run.
        has_copied = self.options.allow_different_init == c.COPY_FIRST and result.start_id
        if has_copied and self.totals.replicas > 1 and any(map(_has_nan, self._weights.all())):
            self.leave()
            raise RuntimeError(
                "the initial weights hold NaN. They are those of the replica with the highest step "
                "and the lowest name: look at its checkpoint or its initialization, and start the "
                "replicas again"
            )
        return result

    def come_back(self, position, timeout_ms: int, patience_ms: int) -> Result:
        """Joins the run again on a new handle, for a replica that may not rejoin by itself.

        The two limits replace the options start_timeout_ms and start_patience_ms.
        """
        options = type(self.options).from_buffer_copy(self.options)
        options.start_timeout_ms, options.start_patience_ms = timeout_ms, patience_ms
        # With the old handle's history, the library treats this join as a rejoin.
        options.lineage, options.shared_step = self.totals.lineage or 1, self.totals.shared_step
        options.shared_replicas = self.totals.shared_replicas
        try:
            return self._attach(library().weightmesh_join, position, options)
        except (RuntimeError, InterruptedError) as error:
            if str(error) != self._why_alone:
                self._why_alone = str(error)
                _log.warning("cannot join the run: %s", error)
            return Result(False)

    def _attach(self, function, position, options=None) -> Result:
        """Replaces the handle by one from `function`, the library's call to enter or join."""
        self.leave()
        joined, handle = c.Joined(), ctypes.c_void_p()
        options = options or self.options
        options.start_step = position.step
        try:
            with self.waiting:
                tensors = self._weights.describe()
                status = function(options, tensors, self._weights.loaded, joined, handle)
            if status not in (c.OK, c.ALONE):
                raise _error(status, _library.message(handle))
        except BaseException:  # Ctrl-C, too
            library().weightmesh_detach(handle)
            raise
        self._handle = handle
        # This also runs at the program's end. It keeps the callbacks in `waiting` alive, which must
        # last as long as the handle.
        self._close = weakref.finalize(self, _leave, handle, os.getpid(), self.waiting)
        self.blob, self._round = _blob(joined), 0
        # Without either, the replica keeps its own weights, and so also its own marks.
        if not joined.round and not joined.start_id:
            self._tell_position(position)
        self.look()
        return self._result(
            status == c.OK,
            rejoined=bool(joined.round),
            start_id=joined.start_id,
            rounds_before=joined.rounds_before,
        )

    def lend_handle(self, drive) -> None:
        """Fills in a weightmesh_drive, so that the library's schedule makes the next round."""
        drive.handle = self._handle
        drive.weights, drive.round, drive.totals = self._pointers

    def exchange(self, position, is_idle: bool = False, status: int | None = None) -> Result:
        """Takes part in one round.

        `is_idle` says that no training follows, so in lockstep nothing may stay in flight. If
        `status` is given, the library's schedule has made the round already, with that result.
        """
        was_alone = self.status != "training"
        result = self._take_round(position, is_idle, status)
        # If the weights are unchanged, rank 0 need not pass them on to the other ranks.
        stays_alone = was_alone and not result.in_mesh and not result.round
        has_mixed_nothing = stays_alone or result.in_flight
        self._weights.is_unchanged = has_mixed_nothing and not (result.rejoined or result.healed)
        return result

    @_on_first
    def _take_round(self, position, is_idle: bool, status: int | None) -> Result:
        """Makes the round unless `status` is given, and converts the library's result."""
        done = self._done
        if status is None:
            must_wait = is_idle and self._in_lockstep
            call = library().weightmesh_exchange if must_wait else self._exchange
            with self.waiting:
                status = call(self._handle, self._tell_position(position), done)
            self.look()
        self.waiting.deliver()  # the signals and errors that came during the call
        if done.warning:
            _log.warning("%s", done.warning.decode())
        self.waiting.note_round(done.wait_seconds)
        if done.rejoined:
            self.blob = _blob(done)
        arrived = done.pulls[c.ARRIVED]
        fell_behind = self._in_lockstep and 0 < self._round < done.round - 1  # a round was missed
        if done.round or done.published or self.options.engine != c.GLOBAL_MODEL:
            self._round = done.round
        return self._result(
            self._update_status(status),
            done.round,
            rejoined=bool(done.rejoined),
            fell_behind=fell_behind,
            healed=bool(done.healed),
            segments=done.segments,
            arrived=arrived,
            late=done.pulls[c.LATE],
            refused=done.pulls[c.PEER_REFUSED],
            difference_squared=done.difference_squared,
            wait_seconds=done.wait_seconds,
            in_flight=bool(done.in_flight),
            out_of_reach=done.out_of_reach,
            transfer_seconds=done.transfer_seconds,
        )

    @_on_first
    def agree(self, position, epsilon: float | None, seconds: float | None) -> Result:
        """Takes part in a consensus. It waits `seconds` for the others, or a default time."""
        epsilon = _DEFAULT_EPSILON if epsilon is None else epsilon
        done = c.Agreement()
        with self.waiting:
            weights, timeout_ms = self._tell_position(position), int((seconds or 0) * 1000)
            status = library().weightmesh_consensus(
                self._handle, weights, epsilon, timeout_ms, done
            )
        if status == c.NO_CONSENSUS:
            extra = {"is_about_minority": bool(done.is_partial)}
            _log.warning("no consensus: %s", _library.message(self._handle), extra=extra)
        if done.warning:
            _log.warning("%s", done.warning.decode())
        in_mesh = self._update_status(status)
        # A partial consensus is one among replicas that are cut off from the rest of the run.
        agreed = status == c.OK or bool(done.is_partial)
        self.blob, self._round = b"", done.last_round or self._round
        self.look()
        result = self._result(
            in_mesh,
            done.last_round,
            rejoined=bool(done.joined),
            fell_behind=not agreed,
            lacks_training=bool(done.lacks_training),
            healed=bool(done.rejoined and not done.joined),  # values were replaced without a join
        )
        if not agreed:
            return result
        return result._replace(
            agreed=True,
            agreed_replicas=done.replicas,
            agreed_step=done.step,
            is_apart=bool(done.is_partial),
            is_half=bool(done.is_half),
            is_early=bool(done.is_early),
            is_unchanged=bool(done.is_unchanged),
        )

    def set_streaming(self, streaming: c.Streaming) -> None:
        """Sets the library's outer optimizer for the next rounds."""
        library().weightmesh_set_streaming(self._handle, streaming)

    def reset_outer(self, replaced: Collection[int] | None) -> None:
        """Tells the outer optimizer that the script has overwritten these tensors; None: all.

        A failure shows in the next round.
        """
        with self.waiting, self._weights.naming(replaced):
            library().weightmesh_reset_outer(self._handle, self._weights.loaded)

    def serve(self) -> None:
        """Between two rounds: begins to send the weights to a replica that joins, if one waits."""
        if self.totals.is_awaited and self._handle is not None:
            with self._weights.shown(by_touch=bool(self.options.touch)), self.waiting:
                library().weightmesh_serve(self._handle, self._weights.loaded)

    def read_global(self, first: int, count: int, address: int) -> bool:
        """Copies `count` values of the run's global model, from `first` on, to `address`.

        Returns whether that model is a better checkpoint than our own weights. With a `count` of 0
        it only answers that.
        """
        is_worth = ctypes.c_int()
        status = library().weightmesh_read_global(self._handle, first, count, address, is_worth)
        if count and status != c.OK:  # without a handle the answer is only False
            raise _error(status, _library.message(self._handle))
        return bool(is_worth.value)

    def is_quantized(self) -> bool:
        """Whether we train from an 8-bit copy of the model. After `leave` it is the last answer."""
        if self._handle is not None:
            library().weightmesh_is_quantized(self._handle, self._is_quantized)
        return bool(self._is_quantized)

    def share(self, blob: bytes) -> None:
        """Sets this replica's blob: the bytes that replicas get when they join."""
        library().weightmesh_set_blob(self._handle, blob, len(blob))

    def fetch(self) -> bytes:
        """The latest blob of another replica; empty if there is none."""

        def ask():
            blob, size = ctypes.c_void_p(), ctypes.c_size_t()
            with self.waiting:
                library().weightmesh_fetch_blob(self._handle, blob, size)
            return ctypes.string_at(blob, size.value)

        return self._holders.on_first(ask)

    def report(self, name: str, value: float) -> None:
        """Publishes a named number, of which `reported` gives the run's mean."""
        if self._handle is not None:
            self._metrics.report(self._handle, name, value)

    def tell(self, fact: int, value: float) -> None:
        """Passes a fact to the status display. `fact` is one of the library's TELL_ constants."""
        if self._handle is not None:
            library().weightmesh_tell(self._handle, fact, value)

    def reported(self, name: str) -> float | None:
        """The run's mean of a reported number, or None if no value is known."""
        mean, replicas = ctypes.c_double(), ctypes.c_uint32()
        if self._handle is not None:
            library().weightmesh_reported(self._handle, encode_name(name), mean, replicas)
        return mean.value if replicas.value else None

    def poll_request(self) -> Request:
        """Asks this rank's daemon what an operator wants. The first call promises to obey."""
        poll = library().weightmesh_poll_requests
        if self._handle is None or poll(self._handle, self._requests) != c.OK:
            self._requests.at_next_save = 0
            return Request()
        return Request(self._requests.checkpoint, bool(self._requests.stop))

    def stops_at_next_save(self) -> bool:
        """Whether the stop of the last poll may wait for the script's own next checkpoint."""
        return bool(self._requests.at_next_save)

    def report_resume_step(self, step: int) -> None:
        """Says that the next reported file has only weights, and the script resumes from `step`.

        A `step` of 0 means that the script has no checkpoint.
        """
        if self._handle is not None:
            library().weightmesh_report_resume_step(self._handle, step)

    def report_checkpoint(
        self, ticket: int, step: int, path: str, error: str | None = None
    ) -> None:
        """Tells operators of a write, and answers the request of `ticket` unless that is 0."""
        if self._handle is not None:
            reason = error and error.encode(errors="replace")
            library().weightmesh_report_checkpoint(
                self._handle, ticket, step, os.fsencode(path), reason
            )

    def look(self) -> c.Totals:
        """Renews `totals`."""
        if self._handle is not None:
            library().weightmesh_stats(self._handle, self.totals)
        return self.totals

    def replicas(self) -> int:
        """The number of replicas in the run, or 0 when alone. It is equal on all ranks."""
        if self._replicas_of_group is not None:
            return self._replicas_of_group
        return 0 if self._handle is None else self.look().replicas

    def leave(self) -> None:
        """Leaves the run, and ends the handle."""
        self.is_quantized()  # keeps the last answer
        self._close()
        self._handle = None

    def _result(self, in_mesh: bool, round: int = 0, **more) -> Result:
        """A Result with the step and the marks from `totals`. `round` is the one that was mixed."""
        totals = self.totals
        heard = totals.heard_step if round else 0
        more.update(is_apart=bool(totals.is_apart), shared_step=totals.shared_step)
        return Result(in_mesh, totals.step, totals.marks[:], heard, round, **more)

    def _tell_position(self, position) -> c.Weights:
        """Gives the library the step and the marks. Returns the weights for its next call."""
        self._marks[:] = position.marks
        library().weightmesh_set_step(self._handle, position.step, self._marks)
        return self._weights.loaded

    def _update_status(self, status: int) -> bool:
        """Sets `self.status` from a call's result, logs a change, and raises for an error.

        Returns whether the replica has taken part in rounds, even if they brought nothing.
        """
        if status in (c.OK, c.INTERRUPTED, c.NO_CONSENSUS):
            if self.status not in ("new", "training"):
                _log.warning("%s is back in its run", self.options.replica_name.decode())
            self.status = "training"
            return True
        why = _library.message(self._handle)
        if status not in (c.ALONE, c.DRAINED):
            raise _error(status, why)
        before = self.status
        self.status = "drained" if status == c.DRAINED or before == "drained" else "alone"
        is_news = why != self._why_alone and time.monotonic() > self._told_alone_at + _ALONE_SECONDS
        if self.status != before or is_news:
            self._why_alone, self._told_alone_at = why, time.monotonic()
            _log.warning("%s: %s", self.status, why)
        return False


def _has_nan(value: Any) -> bool:
    return bool((value != value).any())  # this works for tensors and for NumPy arrays


def _blob(result: c.Joined | c.Round) -> bytes:
    return ctypes.string_at(result.blob, result.blob_bytes) if result.blob else b""


def _error(status: int, why: str) -> Exception:
    if status == c.INVALID:
        return ValueError(why)
    if status == c.INTERRUPTED:
        return InterruptedError("a signal ended the wait for the run")
    return RuntimeError(why)


def _leave(handle: ctypes.c_void_p, process: int, waiting) -> None:
    """Ends a handle, unless this is a fork of `process`: then the replica is the parent's."""
    if os.getpid() != process:
        return
    with waiting:
        # An exception is being handled, or has ended the script.
        if isinstance(sys.exc_info()[1] or getattr(sys, "last_value", None), Exception):
            library().weightmesh_tell(handle, c.TELL_FAILURE, 0)
        library().weightmesh_leave(handle)
    library().weightmesh_detach(handle)
