"""The ranks of a sharded model as one replica. Rank k is a Replica of the run `<run_id>#<k>`."""
from __future__ import annotations

import logging
import time

import torch
import torch.distributed as dist

from .._native import library as _library
from .._native.replica import Replica, Result
from .._native.retry import RetryReason, Tries

_log = logging.getLogger("weightmesh")

_IDLE_ROUNDS_MAX = 1024
# A shard that has joined waits this long for the others before it takes part in one more round.
_WAIT_SECONDS = 0.1
_LOOK_SECONDS = 0.002
_ALONE = Result(False)


def options_of_shard(options, weights):
    own = type(options).from_buffer_copy(options)
    own.has_global_model = options.has_global_model
    own.run_id = b"%s#%d" % (options.run_id, weights.shard)
    own.rejoin_timeout_ms = _library.NEVER_REJOIN  # no shard may do that by itself
    own.original = options  # keeps alive what the copy points to
    return own


class ShardedReplica:
    """Has the methods of Replica. All ranks call them together, and get the same result.

    Either all shards are in their runs, at the same step, or none is. Otherwise the model would have
    parts of two ages. `options` are from options_of_shard.
    """

    def __init__(self, options, weights, waiting):
        self.status = "new"
        self._weights = weights
        self._rejoin_timeout_ms = options.original.rejoin_timeout_ms
        self._in_lockstep = options.mode in (0, _library.LOCKSTEP)
        self._returns, self._retry_at = Tries(RetryReason.STILL_ALONE), 0.0
        self._shard = Replica(options, weights, waiting)

    def __getattr__(self, name):
        """What concerns only this rank's shard."""
        return getattr(self._shard, name)

    def enter(self, position, yields: bool = False) -> Result:
        """Shard 0 goes first. So a group cannot found one run while another group founds the next."""
        is_first = self._weights.shard == 0
        try:
            result = self.on_all(lambda: self._shard.enter(position, yields) if is_first else None)[0]
            if result.start_id:
                results = self.on_all(lambda: result if is_first else self._shard.enter(position, yields))
                are_founders = all(one.start_id and one.step == result.step for one in results)
                result = results[self._weights.shard] if are_founders else result._replace(start_id=0)
            if result.in_mesh and not result.start_id:  # the run has started: all must join it at once
                limits = self.options.start_timeout_ms, self.options.start_patience_ms
                tries, result = Tries(RetryReason.SHARDS_APART), self._join(position, *limits)
                while not result.in_mesh:
                    if not tries.await_next():
                        raise RuntimeError("the shards could not join their runs together: the log says why")
                    result = self._join(position, *limits)
        except BaseException:  # Ctrl-C as well
            self.leave()
            raise
        self._settle(result.in_mesh)
        return result

    def exchange(self, position, status: int | None = None) -> Result:
        result = self._exchange(position, status) if self.status == "training" else _ALONE
        if result.in_mesh or self._rejoin_timeout_ms == _library.NEVER_REJOIN:
            return result
        began = time.monotonic()
        if self.on_all(lambda: began < self._retry_at)[0]:
            return _ALONE
        joined = self._join(position, self._rejoin_timeout_ms, self._returns.next.patience_ms)
        if not joined.in_mesh:
            self._returns.note_failure(time.monotonic() - began)
            self._retry_at = time.monotonic() + self._returns.next.pause_ms / 1000
            return _ALONE
        result = self._exchange(joined)
        return result._replace(rejoined=joined.rejoined) if result.in_mesh else joined._replace(in_mesh=False)

    def agree(self, position, epsilon, seconds) -> Result:
        if self.status != "training":
            return _ALONE
        if epsilon is not None:
            epsilon /= self._weights.shards  # the distances of the shards add up
        results = self.on_all(lambda: self._shard.agree(position, epsilon, seconds))
        self._settle(all(one.in_mesh for one in results))
        if self.status != "training":
            return _ALONE
        agreed = all(one.agreed for one in results)
        if agreed and len({(one.agreed_replicas, one.agreed_step) for one in results}) > 1:
            _log.warning("no consensus: a replica has come or gone, so the shards have met different replicas")
            agreed = False
        return _combine(results)._replace(agreed=agreed)

    def report(self, name: str, value: float) -> None:
        if self.status == "training":
            self._shard.report(name, value)

    def _exchange(self, position, status: int | None = None) -> Result:
        results = self.on_all(lambda: self._shard.exchange(position, status=status))
        in_mesh = all(one.in_mesh for one in results)
        if in_mesh and any(one.fell_behind for one in results) and len({one.heard for one in results}) > 1:
            _log.warning("this replica fell behind, and its shards are at different steps now")
            in_mesh = False
        self._settle(in_mesh)
        return _combine(results)._replace(mixed=results[self._weights.shard].mixed) if in_mesh else _ALONE

    def _join(self, position, timeout_ms: int, patience_ms: int) -> Result:
        """All shards take the run's weights, or all keep theirs. Otherwise they stay alone, as they were."""
        self.leave()
        self._weights.touch()
        kept = [value.to("cpu", copy=True) for value in self._weights.all()]
        result = _ALONE
        try:
            results = self.on_all(lambda: self._join_shard(position, timeout_ms, patience_ms))
            for _ in range(_IDLE_ROUNDS_MAX):
                if {(one.in_mesh, one.rejoined) for one in results} != {(True, results[0].rejoined)}:
                    break
                own, last = results[self._weights.shard], max(map(_position, results))
                if not self._in_lockstep or min(map(_position, results)) == last:
                    result = _combine(results)
                    break
                results = self.on_all(lambda: own if _position(own) == last else self._idle(own))
        finally:
            if not result.in_mesh:
                self.leave()
                for value, before in zip(self._weights.all(), kept):
                    value.copy_(before)
        return result

    def _join_shard(self, position, timeout_ms: int, patience_ms: int) -> Result:
        """The runs admit their shards in different rounds. The other replicas wait for a shard that is
        in, and cannot reach the round of the next one. So it exchanges until all shards are in."""
        try:
            result = self._shard.come_back(position, timeout_ms, patience_ms)
        finally:
            all_are_in = dist.all_reduce(torch.zeros(1, device="cpu"), group=self._weights.ranks.gloo, async_op=True)
        while result.in_mesh and result.rejoined and not result.rounds_before and not _ends_soon(all_are_in):
            result = self._idle(result)
        all_are_in.wait()
        return result

    def _idle(self, joined: Result) -> Result:
        """Takes part in one round without training."""
        done = self._shard.exchange(joined, is_idle=True)
        if not done.arrived:  # the others are not there yet
            return joined._replace(in_mesh=done.in_mesh, rounds_before=joined.rounds_before + 1)
        return joined._replace(step=max(joined.step, done.heard), marks=done.marks, rounds_before=0)

    def _settle(self, in_mesh: bool) -> None:
        if in_mesh:
            self.status = "training"
            return
        is_drained = "drained" in self.on_all(lambda: self._shard.status)
        self.status = "drained" if is_drained else "alone"
        if self._shard.status == "training":
            _log.warning("%s: another shard has lost its run, so this one leaves, too", self.status)
        self.leave()


def _position(joined: Result) -> tuple:
    return joined.step, joined.rounds_before


def _combine(results) -> Result:
    """Rounds are those of shard 0: a consensus takes more of them in one run than in another."""
    largest = ("step", "heard", "fell_behind", "healed", "wait_seconds", "out_of_reach", "transfer_seconds")
    largest += ("is_apart", "shared_step", "is_half", "is_unchanged")
    summed = ("segments", "arrived", "late", "refused", "difference_squared")
    return results[0]._replace(
        marks=[max(values) for values in zip(*(one.marks for one in results))],
        **{name: max(getattr(one, name) for one in results) for name in largest},
        **{name: sum(getattr(one, name) for one in results) for name in summed},
    )


def _ends_soon(work) -> bool:
    end = time.monotonic() + _WAIT_SECONDS
    while not work.is_completed() and time.monotonic() < end:
        time.sleep(_LOOK_SECONDS)
    return work.is_completed()
