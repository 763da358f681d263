"""The attachment of one process to its run: the calls of the library, and what their status means."""
from __future__ import annotations

import ctypes
import logging
import os
import time
import weakref
from typing import NamedTuple

from . import _library
from ._library import library

_log = logging.getLogger("weightmesh")

# A replica that is alone tries to join its run this often, and waits this long for the next data.
_RETRY_SECONDS = 60
RETRY_PATIENCE_MS = 30_000

# A trainer may start a little before its daemon.
_DAEMON_SECONDS = 60
_DAEMON_PAUSE_SECONDS = 1

# By wire format: the square of the relative error of a rounded weight, in the mean.
_ROUNDING = {2: 2**-18}  # bf16


class Result(NamedTuple):
    """What a call of a Replica did."""

    in_mesh: bool  # False: the replica is alone
    round: int = 0  # the last round; after an entry, the one before the replica's first. 0: none
    rejoined: bool = False  # the weights of the others have replaced the model's
    blob: bytes = b""  # with `rejoined`: what another replica has shared
    segments: int = 0
    arrived: int = 0
    late: int = 0
    difference_squared: float = 0.0
    wait_seconds: float = 0.0
    newest: int = 0  # the round that an exchange has published; 0: none
    agreed: bool = False  # only of a consensus
    fell_behind: bool = False  # the others may have trained while this replica has not
    in_flight: bool = False  # the last round goes on, so nothing was mixed or published


class Replica:
    """Owns the library's handle. The caller loads `weights` before a call, and stores them after it."""

    def __init__(self, options, weights, waiting):
        self.status = "new"
        self._options = options
        self._weights = weights
        self._waiting = waiting
        self._handle = None
        self._close = lambda: None
        self._retry_at = float("inf")  # when to look for a daemon; only while alone
        self._why_alone = ""
        self._done = _library.Round()  # the library overwrites these two in each call
        self._totals = _library.Totals()
        in_lockstep = self._in_lockstep = options.mode in (0, _library.LOCKSTEP)
        self._exchange = library().weightmesh_exchange if in_lockstep else library().weightmesh_step

    def enter(self) -> Result:
        """Founds or joins the run."""
        result = self.attach_patiently()
        has_copied = self._options.allow_different_init == _library.COPY_FIRST and not result.rejoined
        if has_copied and self.replicas() > 1 and any((value != value).any() for value in self._weights.all()):
            self.leave()
            raise RuntimeError(
                "the initial weights hold NaN. They are those of the replica with the lowest name: "
                "look at its checkpoint or its initialization, and start the replicas again"
            )
        return result

    def attach_patiently(self) -> Result:
        """The daemon may come up a little later. If the run needs several replicas, this one waits
        for it, because the others cannot start without this one."""
        result = self._attach(library().weightmesh_enter)
        if not result.in_mesh and self._options.replicas_min > 1:
            _log.warning("%s; trying for %d s", _library.message(self._handle), _DAEMON_SECONDS)
            end = time.monotonic() + _DAEMON_SECONDS
            while not result.in_mesh and time.monotonic() < end:
                time.sleep(_DAEMON_PAUSE_SECONDS)
                self._waiting.each_second()
                self.leave()
                result = self._attach(library().weightmesh_enter)
        self._settle(_library.OK if result.in_mesh else _library.ALONE)
        return result

    def _attach(self, function) -> Result:
        """Attaches or joins by `function`. If that fails, an earlier handle stays as it is."""
        joined = _library.Joined()
        handle = ctypes.c_void_p()
        try:
            status = self._call(
                function,
                ctypes.byref(self._options),
                self._weights.describe(),
                self._weights.loaded,
                ctypes.byref(joined),
                ctypes.byref(handle),
            )
        except BaseException:  # Ctrl-C
            library().weightmesh_detach(handle)
            raise
        if status not in (_library.OK, _library.ALONE) or (status and self._handle):
            why = _library.message(handle)
            library().weightmesh_detach(handle)
            raise _error(status, why)
        self._close()
        self._handle = handle
        # Runs at the end of the program, too. The callback in `_waiting` must live as long as the handle.
        self._close = weakref.finalize(self, _leave, handle, os.getpid(), self._waiting)
        before = joined.round - 1 if joined.round else self._options.start_round
        return Result(status == _library.OK, before, bool(joined.round), _blob(joined))

    def join_again(self, timeout_ms: int, patience_ms: int) -> Result:
        """While the replica is alone, its daemon may have come up, or have been replaced. The
        arguments are start_timeout_ms and start_patience_ms."""
        options = self._options
        kept = options.start_timeout_ms, options.start_patience_ms
        options.start_timeout_ms, options.start_patience_ms = timeout_ms, patience_ms
        try:
            return self._attach(library().weightmesh_join)
        except (RuntimeError, InterruptedError) as error:
            if str(error) != self._why_alone:
                self._why_alone = str(error)
                _log.warning("cannot join the run: %s", error)
            return Result(False)
        finally:
            options.start_timeout_ms, options.start_patience_ms = kept

    def exchange(self) -> Result:
        joined = Result(False)
        began = time.monotonic()
        if began >= self._retry_at:
            joined = self.join_again(self._options.rejoin_timeout_ms, RETRY_PATIENCE_MS)
            self._retry_at = next_try(began, _RETRY_SECONDS)
        done = self._done
        status = self._call(self._exchange, self._handle, self._weights.loaded, done)
        if done.warning:
            _log.warning("%s", done.warning.decode())
        self._waiting.note_round(done.wait_seconds)
        newest = done.round
        if done.published and not self._in_lockstep:  # it has mixed an earlier round
            library().weightmesh_stats(self._handle, self._totals)
            newest = self._totals.last_round
        return Result(
            self._settle(status),
            done.round,
            bool(done.rejoined) or joined.rejoined,
            _blob(done) or joined.blob,
            done.segments,
            done.pulls[_library.ARRIVED],
            done.pulls[_library.LATE],
            done.difference_squared,
            done.wait_seconds,
            newest,
            in_flight=bool(done.in_flight),
        )

    def agree(self, epsilon: float | None, seconds: float | None) -> Result:
        if epsilon is None:
            epsilon = 1e-6
            if self._options.wire in _ROUNDING:
                squares = sum(float((value**2).sum()) for value in self._weights.all())
                epsilon = max(epsilon, _ROUNDING[self._options.wire] * squares)
        done = _library.Agreement()
        status = self._call(
            library().weightmesh_consensus,
            self._handle,
            self._weights.loaded,
            epsilon,
            int((seconds or 0) * 1000),
            done,
        )
        if status == _library.NO_CONSENSUS:
            _log.warning("no consensus: %s", _library.message(self._handle))
        in_mesh, agreed = self._settle(status), status == _library.OK
        return Result(in_mesh, done.last_round, bool(done.rejoined), agreed=agreed, fell_behind=not agreed)

    def common(self, value):
        """The value that all processes of the replica use. Here there is only one process."""
        return value

    def share(self, blob: bytes) -> None:
        """Stores bytes for replicas that join."""
        library().weightmesh_set_blob(self._handle, blob, len(blob))

    def fetch(self) -> bytes:
        """What another replica has shared last; empty if there is nothing."""
        blob, size = ctypes.c_void_p(), ctypes.c_size_t()
        self._call(library().weightmesh_fetch_blob, self._handle, blob, size)
        return ctypes.string_at(blob, size.value)

    def report(self, name: str, value: float) -> None:
        if library().weightmesh_report(self._handle, name.encode(), value) == _library.INVALID:
            raise ValueError(_library.message(self._handle))

    def replicas(self) -> int:
        status = library().weightmesh_stats(self._handle, self._totals)
        return self._totals.replicas if status == _library.OK else 0

    def leave(self) -> None:
        self._close()
        self._handle = None

    def _call(self, function, *arguments):
        with self._waiting:
            return function(*arguments)

    def _settle(self, status) -> bool:
        """Notes what a call says of the mesh, and tells the user when that changes. Returns whether
        the replica has taken part in rounds, even if they brought nothing."""
        if status in (_library.OK, _library.INTERRUPTED, _library.NO_CONSENSUS):
            now = "training"
        elif status == _library.ALONE:
            now = "alone" if self.status != "drained" else "drained"
        elif status == _library.DRAINED:
            now = "drained"
        else:
            raise _error(status, _library.message(self._handle))
        if now != self.status:
            self._retry_at = float("inf")
            if now != "training":
                _log.warning("%s: %s", now, _library.message(self._handle))
                if self._options.rejoin_timeout_ms != _library.NEVER_REJOIN:
                    self._retry_at = time.monotonic() + _RETRY_SECONDS
            elif self.status != "new":
                _log.warning("%s trains with the others again", self._options.replica_name.decode())
            self.status = now
        return now == "training"


def next_try(began: float, pause_seconds: float) -> float:
    """When to look for the run again. If looking takes long, it must not slow the training down."""
    ended = time.monotonic()
    return ended + max(pause_seconds, 10 * (ended - began))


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
        library().weightmesh_leave(handle)
    library().weightmesh_detach(handle)
