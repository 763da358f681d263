"""The attachment of one process to its run: the calls of the library, and what their status means.

The library joins the run again by itself, whenever that is needed. An argument `position` has the `step`
and the `marks` of the weights: it is a Course, its plan, or a Result.
"""
from __future__ import annotations

import ctypes
import logging
import os
import time
import sys
import weakref
from typing import Any, Collection, NamedTuple, Sequence

from . import library as _library
from .library import library
from .retry import RetryReason, Tries

_log = logging.getLogger("weightmesh")

# A replica that stays alone says so again after this time, if the reason has changed.
_ALONE_SECONDS = 20


class Result(NamedTuple):
    """What a call of a Replica did."""

    in_mesh: bool  # False: the replica is alone
    step: int = 0  # of the weights
    marks: Sequence[int] = (0,) * _library.MARKS
    heard: int = 0  # the highest step among the weights that were mixed; 0: none
    round: int = 0  # the last one that was mixed; 0: none
    rejoined: bool = False  # the weights of the others have replaced the model's
    fell_behind: bool = False  # the others have exchanged rounds without this replica
    healed: bool = False  # values of the others have replaced unusable ones
    is_apart: bool = True  # the weights are not those of the run
    shared_step: int = 0  # the last step at which they were mixed with the run
    # Of an entry.
    start_id: int = 0  # the same on all founders; 0: the replica is none
    rounds_before: int = 0  # that the others still exchange before its first round
    # Of an exchange.
    segments: int = 0
    arrived: int = 0
    late: int = 0
    refused: int = 0
    mixed: bytes = b""  # only if pulls failed: for each segment, whether anything was mixed into it
    difference_squared: float = 0.0
    wait_seconds: float = 0.0
    in_flight: bool = False  # the last round goes on, so nothing was mixed or published
    out_of_reach: float = 0.0  # the share of the arrived weights that a modulo wire could not read
    transfer_seconds: float = 0.0  # with fragments: for how long data was on its way
    # Of a consensus.
    agreed: bool = False  # the replicas that took part have one model
    agreed_replicas: int = 0
    agreed_step: int = 0  # these as in weightmesh_agreement
    is_half: bool = False
    is_early: bool = False
    is_unchanged: bool = False


class Request(NamedTuple):
    """What an operator asks of a replica, as in weightmesh_requests."""

    ticket: int = 0  # 0: nothing
    stops: bool = False


def _on_first(call):
    """All ranks of a group make such a call together, and get the result of rank 0."""

    def together(self, *arguments, **more) -> Result:
        if self._holders.count == 1:
            return call(self, *arguments, **more)

        def lead():
            result = call(self, *arguments, **more)
            return result, self.status, self.blob if result.rejoined else b"", bytes(self.totals)

        result, self.status, self.blob, totals = self._holders.on_first(lead)
        ctypes.memmove(ctypes.byref(self.totals), totals, len(totals))
        self._replicas_of_group = self.totals.replicas
        return result

    return together


class Replica:
    """Owns the library's handle. The caller loads `weights` before a call, and stores them after it.

    Of a group only rank 0 has a handle. Yet all ranks run the same training, so each moves its own
    optimizers and schedulers.
    """

    def __init__(self, options, weights, waiting):
        self.status = "new"
        self.options = options
        self.blob = b""  # that came with the last weights of the others
        self.totals = _library.Totals()  # of the last call
        self.on_all = weights.ranks.on_all
        self._weights, self._holders = weights, weights.holders
        self._replicas_of_group = None  # at the last call of all ranks
        self.waiting = waiting
        self._handle = None
        self._close = lambda: None
        self._why_alone = ""
        self._told_alone_at = 0.0
        self._round = 0
        self._marks = (ctypes.c_uint64 * _library.MARKS)()
        self._done = _library.Round()  # the library overwrites it in each call
        self._requests = _library.Requests()  # the same
        self._is_quantized = ctypes.c_int()
        self._in_lockstep = options.mode in (0, _library.LOCKSTEP)
        waits = self._in_lockstep and not options.fragments
        self._exchange = library().weightmesh_exchange if waits else library().weightmesh_step

    @_on_first
    def enter(self, position, yields: bool = False) -> Result:
        """Founds or joins the run. The daemon may come up a little later. If the run needs several
        replicas, this one waits for it, because the others cannot start without this one.
        `yields`: as a joiner it takes the run's weights, whatever its step."""
        function = library().weightmesh_enter_yielding if yields else library().weightmesh_enter
        result = self._attach(function, position)
        if not result.in_mesh and self.options.replicas_min > 1:
            why = _library.message(self._handle).replace("; training goes on alone", "")
            _log.warning("%s; the run needs this replica, so it waits for the daemon", why)
            tries = Tries(RetryReason.NO_DAEMON)
            while not result.in_mesh and tries.await_next():
                result = self._attach(function, position)
        self._settle(_library.OK if result.in_mesh else _library.ALONE)
        has_copied = self.options.allow_different_init == _library.COPY_FIRST and result.start_id
        if has_copied and self.totals.replicas > 1 and any((value != value).any() for value in self._weights.all()):
            self.leave()
            raise RuntimeError(
                "the initial weights hold NaN. They are those of the replica with the highest step and "
                "the lowest name: look at its checkpoint or its initialization, and start the replicas again"
            )
        return result

    def come_back(self, position, timeout_ms: int, patience_ms: int) -> Result:
        """For a replica that may not rejoin by itself: does that on a new handle. The arguments are
        start_timeout_ms and start_patience_ms."""
        options = type(self.options).from_buffer_copy(self.options)
        options.start_timeout_ms, options.start_patience_ms = timeout_ms, patience_ms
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
        self.leave()
        joined, handle = _library.Joined(), ctypes.c_void_p()
        options = options or self.options
        options.start_step = position.step
        try:
            with self.waiting:
                tensors = self._weights.describe()
                status = function(options, tensors, self._weights.loaded, joined, handle)
            if status not in (_library.OK, _library.ALONE):
                raise _error(status, _library.message(handle))
        except BaseException:  # Ctrl-C, too
            library().weightmesh_detach(handle)
            raise
        self._handle = handle
        # Runs at the end of the program, too. The callbacks in `waiting` must live as long as the handle.
        self._close = weakref.finalize(self, _leave, handle, os.getpid(), self.waiting)
        self.blob, self._round = _blob(joined), 0
        if not joined.round and not joined.start_id:  # the replica keeps its weights, and so its marks
            self._give(position)
        self.look()
        entry = {"start_id": joined.start_id, "rounds_before": joined.rounds_before}
        return self._result(status == _library.OK, rejoined=bool(joined.round), **entry)

    def lend_handle(self, drive) -> None:
        """Lets a weightmesh_drive make the next round."""
        drive.handle, drive.weights = self._handle, ctypes.addressof(self._weights.loaded)
        drive.round, drive.totals = ctypes.addressof(self._done), ctypes.addressof(self.totals)

    def exchange(self, position, is_idle: bool = False, status: int | None = None) -> Result:
        """`is_idle`: no training follows, so in lockstep no fragment stays in flight. With `status`
        the library's driver has made the round already."""
        was_alone = self.status != "training"
        result = self._take_round(position, is_idle, status)
        stays_alone = was_alone and not result.in_mesh and not result.round
        self._weights.is_unchanged = (stays_alone or result.in_flight) and not (result.rejoined or result.healed)
        return result

    @_on_first
    def _take_round(self, position, is_idle: bool, status: int | None) -> Result:
        done = self._done
        if status is None:
            call = library().weightmesh_exchange if is_idle and self._in_lockstep else self._exchange
            with self.waiting:
                status = call(self._handle, self._give(position), done)
            self.look()
        self.waiting.deliver()
        if done.warning:
            _log.warning("%s", done.warning.decode())
        self.waiting.note_round(done.wait_seconds)
        if done.rejoined:
            self.blob = _blob(done)
        arrived = done.pulls[_library.ARRIVED]
        fell_behind = self._in_lockstep and 0 < self._round < done.round - 1
        if done.round or done.published or not self.options.has_global_model:
            self._round = done.round
        return self._result(
            self._settle(status),
            done.round,
            rejoined=bool(done.rejoined),
            fell_behind=fell_behind,
            healed=bool(done.healed),
            segments=done.segments,
            arrived=arrived,
            late=done.pulls[_library.LATE],
            refused=done.pulls[_library.PEER_REFUSED],
            mixed=_averaged_segments(done),
            difference_squared=done.difference_squared,
            wait_seconds=done.wait_seconds,
            in_flight=bool(done.in_flight),
            out_of_reach=done.out_of_reach,
            transfer_seconds=done.transfer_seconds,
        )

    @_on_first
    def agree(self, position, epsilon: float | None, seconds: float | None) -> Result:
        if epsilon is None:
            epsilon = 1e-6
        done = _library.Agreement()
        with self.waiting:
            status = library().weightmesh_consensus(
                self._handle, self._give(position), epsilon, int((seconds or 0) * 1000), done
            )
        if status == _library.NO_CONSENSUS:
            _log.warning("no consensus: %s", _library.message(self._handle))
        if done.warning:
            _log.warning("%s", done.warning.decode())
        in_mesh, agreed = self._settle(status), status == _library.OK or bool(done.is_partial)
        self.blob, self._round = b"", done.last_round or self._round
        self.look()
        healed = bool(done.rejoined and not done.joined)
        result = self._result(in_mesh, done.last_round, rejoined=bool(done.joined), fell_behind=not agreed, healed=healed)
        if not agreed:
            return result
        more = {name: bool(getattr(done, name)) for name in ("is_half", "is_early", "is_unchanged")}
        more.update(agreed_replicas=done.replicas, agreed_step=done.step, is_apart=bool(done.is_partial))
        return result._replace(agreed=True, **more)

    def set_streaming(self, streaming: _library.Streaming) -> None:
        """For the next rounds of fragments."""
        library().weightmesh_set_streaming(self._handle, streaming)

    def reset_outer(self, replaced: Collection[int] | None) -> None:
        """The trainer has replaced these tensors; None: all. A failure shows in the next round."""
        with self.waiting, self._weights.naming(replaced):
            library().weightmesh_reset_outer(self._handle, self._weights.loaded)

    def serve(self) -> None:
        """Between two rounds: begins to serve a replica that joins, if one waits."""
        if self.totals.is_awaited and self._handle is not None:
            with self._weights.shown(by_touch=bool(self.options.touch)), self.waiting:
                library().weightmesh_serve(self._handle, self._weights.loaded)

    def read_global(self, first: int, count: int, address: int) -> bool:
        """weightmesh_read_global. Returns whether the global model is worth saving."""
        is_worth = ctypes.c_int()
        status = library().weightmesh_read_global(self._handle, first, count, address, is_worth)
        if count and status != _library.OK:  # without a handle the answer is only False
            raise _error(status, _library.message(self._handle))
        return bool(is_worth.value)

    def is_quantized(self) -> bool:
        """weightmesh_is_quantized. After `leave` it gives the last answer."""
        if self._handle is not None:
            library().weightmesh_is_quantized(self._handle, self._is_quantized)
        return bool(self._is_quantized)

    def share(self, blob: bytes) -> None:
        """Stores bytes for replicas that join."""
        library().weightmesh_set_blob(self._handle, blob, len(blob))

    def fetch(self) -> bytes:
        """What another replica has shared last; empty if there is nothing."""

        def ask():
            blob, size = ctypes.c_void_p(), ctypes.c_size_t()
            with self.waiting:
                library().weightmesh_fetch_blob(self._handle, blob, size)
            return ctypes.string_at(blob, size.value)

        return self._holders.on_first(ask)

    def report(self, name: str, value: float) -> None:
        status = library().weightmesh_report(self._handle, name.encode(), value)
        if status == _library.INVALID and self._holders.rank == 0:
            raise ValueError(_library.message(self._handle))

    def tell(self, fact: int, value: float) -> None:
        """For operators: see weightmesh_tell."""
        if self._handle is not None:
            library().weightmesh_tell(self._handle, fact, value)

    def reported(self, name: str) -> float | None:
        mean, replicas = ctypes.c_double(), ctypes.c_uint32()
        if self._handle is not None:
            library().weightmesh_reported(self._handle, name.encode(), mean, replicas)
        return mean.value if replicas.value else None

    def poll_request(self) -> Request:
        """Of this rank's daemon. The first call promises to follow such requests."""
        if self._handle is None or library().weightmesh_poll_requests(self._handle, self._requests) != _library.OK:
            self._requests.at_next_save = 0
            return Request()
        return Request(self._requests.checkpoint, bool(self._requests.stop))

    def stops_at_next_save(self) -> bool:
        """Whether the stop of the last poll may wait for the script's own next checkpoint."""
        return bool(self._requests.at_next_save)

    def report_resume_step(self, step: int) -> None:
        """The next reported file has only weights, and the script resumes from `step`; 0: it has no checkpoint."""
        if self._handle is not None:
            library().weightmesh_report_resume_step(self._handle, step)

    def report_checkpoint(self, ticket: int, step: int, path: str, error: str | None = None) -> None:
        """Tells operators of a write, and answers the request of `ticket` unless that is 0."""
        if self._handle is not None:
            reason = error and error.encode(errors="replace")
            library().weightmesh_report_checkpoint(self._handle, ticket, step, os.fsencode(path), reason)

    def look(self) -> _library.Totals:
        """Renews `totals`."""
        if self._handle is not None:
            library().weightmesh_stats(self._handle, self.totals)
        return self.totals

    def replicas(self) -> int:
        if self._replicas_of_group is not None:
            return self._replicas_of_group
        return 0 if self._handle is None else self.look().replicas

    def leave(self) -> None:
        self.is_quantized()
        self._close()
        self._handle = None

    def _result(self, in_mesh: bool, round: int = 0, **more) -> Result:
        totals = self.totals
        more.update(is_apart=bool(totals.is_apart), shared_step=totals.shared_step)
        return Result(in_mesh, totals.step, totals.marks[:], totals.heard_step if round else 0, round, **more)

    def _give(self, position):
        self._marks[:] = position.marks
        library().weightmesh_set_step(self._handle, position.step, self._marks)
        return self._weights.loaded

    def _settle(self, status) -> bool:
        """Notes what a call says of the mesh, and tells the user when that changes. Returns whether
        the replica has taken part in rounds, even if they brought nothing."""
        if status in (_library.OK, _library.INTERRUPTED, _library.NO_CONSENSUS):
            if self.status not in ("new", "training"):
                _log.warning("%s is back in its run", self.options.replica_name.decode())
            self.status = "training"
            return True
        why = _library.message(self._handle)
        if status not in (_library.ALONE, _library.DRAINED):
            raise _error(status, why)
        before = self.status
        self.status = "drained" if status == _library.DRAINED or before == "drained" else "alone"
        is_news = why != self._why_alone and time.monotonic() > self._told_alone_at + _ALONE_SECONDS
        if self.status != before or is_news:
            self._why_alone, self._told_alone_at = why, time.monotonic()
            _log.warning("%s: %s", self.status, why)
        return False


def _averaged_segments(done: Any) -> bytes:
    """For each segment whether it suits an outer step. Empty if all do."""
    if not done.mixed or (done.pulls[_library.ARRIVED] == done.segments and not done.uneven):
        return b""
    mixed = ctypes.string_at(done.mixed, done.mixed_count)
    uneven = ctypes.string_at(done.uneven, len(mixed)) if done.uneven else bytes(len(mixed))
    return bytes(is_mixed and not is_uneven for is_mixed, is_uneven in zip(mixed, uneven))


def _blob(result) -> bytes:
    return ctypes.string_at(result.blob, result.blob_bytes) if result.blob else b""


def _error(status, why):
    if status == _library.INVALID:
        return ValueError(why)
    if status == _library.INTERRUPTED:
        return InterruptedError("a signal ended the wait for the run")
    return RuntimeError(why)


def _leave(handle, process, waiting):
    """Ends a handle. A fork of the process must not: the replica is its parent's."""
    if os.getpid() != process:
        return
    with waiting:
        if isinstance(sys.exc_info()[1] or getattr(sys, "last_value", None), Exception):
            library().weightmesh_tell(handle, _library.TELL_FAILURE, 0)
        library().weightmesh_leave(handle)
    library().weightmesh_detach(handle)
