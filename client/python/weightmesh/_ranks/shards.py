"""Makes the ranks of a sharded (FSDP2) model act as one replica: one copy of the model in a run.

Each rank has only a *shard* of the weights. So shard k is a Replica of a run of its own, named
`<run_id>#<k>`, in which it syncs with shard k of the other machines, one *round* at a time. Those
runs know nothing of each other, so ShardedReplica keeps them consistent:

- Either all shards are in their runs, at the same step, or none is. Otherwise the model would have
  parts of two ages. If one shard loses its run, all leave, and the replica trains on *alone*.
- The library must not rejoin for a single shard. This module rejoins for all of them together.

An argument `position` has the `step` of the weights, and the `marks` that travel with them.

The Mesh calls `enter`, then `exchange` or `agree` any number of times, and `leave`. These fields of
a shard's Result carry the decisions:

- `in_mesh`: the shard is in its run. `start_id` is nonzero if it has founded that run with others.
- `rejoined`: the run's weights have replaced the shard's own.
- `rounds_before`: after a join, the rounds that the others still make before its first one.
- `arrived`: how many segments of the peers' weights a round has brought, and `heard`: their step.
- `fell_behind`: the others have made rounds without it.
"""

from __future__ import annotations

import logging
import time
from typing import Sequence

import torch
import torch.distributed as dist

from .._native import declarations as c
from .._native.replica import Replica
from .._native.result import Result
from .._native.retry import Tries

_log = logging.getLogger("weightmesh")

_IDLE_ROUNDS_MAX = 1024  # a join fails if the shards are not at one step after so many rounds
# A shard that has joined waits this long for the others before it takes part in one more round.
_WAIT_SECONDS = 0.1
_POLL_SECONDS = 0.002  # within that wait
_ALONE = Result(in_mesh=False)


def options_of_shard(options: c.Options, weights) -> c.Options:
    """A copy of the replica's options for this rank's shard and its run."""
    own = type(options).from_buffer_copy(options)
    own.run_id = b"%s#%d" % (options.run_id, weights.shard)
    own.rejoin_timeout_ms = c.NEVER_REJOIN  # no shard may do that by itself
    own.original = options  # keeps alive what the copy points to
    return own


class ShardedReplica:
    """Has the methods of Replica. All ranks call them together, and get the same result.

    `options` are from options_of_shard. on_all(f) calls f on each rank, and returns the results by
    shard. `status` is "new", "training", "alone", or "drained" if a daemon is shutting down.
    """

    def __init__(self, options, weights, waiting):
        self.status = "new"
        self._weights = weights
        self._rejoin_timeout_ms = options.original.rejoin_timeout_ms
        self._in_lockstep = options.mode in (0, c.LOCKSTEP)  # all wait for each round
        self._returns = Tries(c.Setback.STILL_ALONE)  # the backoff for attempts to rejoin
        self._retry_at = 0.0
        self._shard = Replica(options, weights, waiting)

    def __getattr__(self, name):
        """All other methods concern only this rank's shard, and are those of its Replica."""
        return getattr(self._shard, name)

    def enter(self, position, yields: bool = False) -> Result:
        """Founds the runs of all shards, or joins them all. `yields` is as for Replica.enter.

        Shard 0 goes first, and the others follow its outcome. Otherwise one machine could found one
        shard's run while another machine founds the next.
        """
        is_first = self._weights.shard == 0
        try:
            result = self.on_all(lambda: self._shard.enter(position, yields) if is_first else None)[
                0
            ]
            if result.start_id:  # shard 0 is a founder
                results = self.on_all(
                    lambda: result if is_first else self._shard.enter(position, yields)
                )
                # If some shard has not founded its run at the same step, all join below instead.
                are_founders = all(one.start_id and one.step == result.step for one in results)
                result = (
                    results[self._weights.shard] if are_founders else result._replace(start_id=0)
                )
            # If the run had already started, all shards must join it at once.
            if result.in_mesh and not result.start_id:
                limits = self.options.start_timeout_ms, self.options.start_patience_ms
                tries = Tries(c.Setback.SHARDS_APART)
                result = self._join(position, *limits)
                while not result.in_mesh:
                    if not tries.await_next():
                        raise RuntimeError(
                            "the shards could not join their runs together: the log says why"
                        )
                    result = self._join(position, *limits)
        except BaseException:  # Ctrl-C as well
            self.leave()
            raise
        self._update_status(result.in_mesh)
        return result

    def exchange(self, position, status: int | None = None) -> Result:
        """Takes part in one round. If the replica is alone, it tries to rejoin, with a backoff."""
        result = self._exchange(position, status) if self.status == "training" else _ALONE
        if result.in_mesh or self._rejoin_timeout_ms == c.NEVER_REJOIN:
            return result
        began = time.monotonic()
        if self.on_all(lambda: began < self._retry_at)[0]:  # shard 0's clock decides for all
            return _ALONE
        joined = self._join(position, self._rejoin_timeout_ms, self._returns.next.patience_ms)
        if not joined.in_mesh:
            self._returns.note_failure(time.monotonic() - began)
            self._retry_at = time.monotonic() + self._returns.next.pause_ms / 1000
            return _ALONE
        result = self._exchange(joined)
        if result.in_mesh:
            return result._replace(rejoined=joined.rejoined)
        return joined._replace(in_mesh=False)  # the run's weights have replaced ours nevertheless

    def agree(self, position, epsilon: float | None, seconds: float | None) -> Result:
        """Takes part in a global average. It succeeds only if all shards meet the same replicas."""
        if self.status != "training":
            return _ALONE
        if epsilon is not None:
            epsilon /= self._weights.shards  # the distances of the shards add up
        results = self.on_all(lambda: self._shard.agree(position, epsilon, seconds))
        self._update_status(all(one.in_mesh for one in results))
        if self.status != "training":
            return _ALONE
        agreed = all(one.agreed for one in results)
        if agreed and len({(one.agreed_replicas, one.agreed_step) for one in results}) > 1:
            _log.warning(
                "no consensus: a replica has come or gone, so the shards have met different "
                "replicas"
            )
            agreed = False
        return _combine(results)._replace(agreed=agreed)

    def report(self, name: str, value: float) -> None:
        if self.status == "training":
            self._shard.report(name, value)

    def _exchange(self, position, status: int | None = None) -> Result:
        """One round of all shards. If their outcomes differ, all leave their runs."""
        results = self.on_all(lambda: self._shard.exchange(position, status=status))
        in_mesh = all(one.in_mesh for one in results)
        has_missed_rounds = any(one.fell_behind for one in results)
        if in_mesh and has_missed_rounds and len({one.heard for one in results}) > 1:
            _log.warning("this replica fell behind, and its shards are at different steps now")
            in_mesh = False
        self._update_status(in_mesh)
        if not in_mesh:
            return _ALONE
        return _combine(results)

    def _join(self, position, timeout_ms: int, patience_ms: int) -> Result:
        """Joins with all shards. Either all take the run's weights, or all keep their own.

        In any other case they leave again, and get back the weights that they had before.
        """
        self.leave()
        self._weights.touch()  # loads all weights, so that they can be copied
        kept = [value.to("cpu", copy=True) for value in self._weights.all()]
        result = _ALONE
        try:
            results = self.on_all(lambda: self._join_shard(position, timeout_ms, patience_ms))
            # The shards may have entered at different steps. Those behind idle until they catch up.
            for _ in range(_IDLE_ROUNDS_MAX):
                are_alike = all(one.rejoined == results[0].rejoined for one in results)
                if not (are_alike and all(one.in_mesh for one in results)):
                    break
                own, last = results[self._weights.shard], max(map(_progress, results))
                if not self._in_lockstep or min(map(_progress, results)) == last:
                    result = _combine(results)
                    break
                results = self.on_all(lambda: own if _progress(own) == last else self._idle(own))
        finally:
            if not result.in_mesh:
                self.leave()
                for value, before in zip(self._weights.all(), kept):
                    value.copy_(before)
        return result

    def _join_shard(self, position, timeout_ms: int, patience_ms: int) -> Result:
        """Joins with this rank's shard, and returns when all shards have tried that.

        The runs admit their shards in different rounds. The other replicas wait for a shard that is
        in, and so could never reach the round that admits the next one. Therefore a shard that is
        in takes part in rounds until all are in.
        """
        try:
            result = self._shard.come_back(position, timeout_ms, patience_ms)
        finally:
            # A barrier that can be polled.
            gloo = self._weights.ranks.gloo
            all_are_in = dist.all_reduce(torch.zeros(1, device="cpu"), group=gloo, async_op=True)
        while _is_awaited(result) and not _ends_soon(all_are_in):
            result = self._idle(result)
        all_are_in.wait()
        return result

    def _idle(self, joined: Result) -> Result:
        """Takes part in one round without training, and returns the shard's new position."""
        done = self._shard.exchange(joined, is_idle=True)
        if not done.arrived:  # the others are not there yet
            return joined._replace(in_mesh=done.in_mesh, rounds_before=joined.rounds_before + 1)
        return joined._replace(step=max(joined.step, done.heard), marks=done.marks, rounds_before=0)

    def _update_status(self, in_mesh: bool) -> None:
        """Sets `status`. If any shard has lost its run, this one leaves its own, too."""
        if in_mesh:
            self.status = "training"
            return
        is_drained = "drained" in self.on_all(lambda: self._shard.status)
        self.status = "drained" if is_drained else "alone"
        if self._shard.status == "training":
            _log.warning("%s: another shard has lost its run, so this one leaves, too", self.status)
        self.leave()


def _is_awaited(joined: Result) -> bool:
    """Whether the shard has taken the run's weights, and the run's next round includes it."""
    return joined.in_mesh and joined.rejoined and not joined.rounds_before


def _progress(joined: Result) -> tuple[int, int]:
    """Orders shards that have joined by the point at which their first round comes."""
    return joined.step, joined.rounds_before


def _combine(results: Sequence[Result]) -> Result:
    """Merges the shards' results into the replica's.

    All other fields are those of shard 0. That includes the round, because a global average takes
    more rounds in one run than in another.
    """
    largest = (
        *("step", "heard", "fell_behind", "healed", "wait_seconds", "out_of_reach"),
        *("transfer_seconds", "is_apart", "shared_step", "is_half", "is_unchanged"),
        "lacks_training",
    )
    summed = ("segments", "arrived", "late", "refused", "difference_squared")
    return results[0]._replace(
        marks=[max(values) for values in zip(*(one.marks for one in results))],
        **{name: max(getattr(one, name) for one in results) for name in largest},
        **{name: sum(getattr(one, name) for one in results) for name in summed},
    )


def _ends_soon(work) -> bool:
    """Whether the asynchronous collective `work` completes within _WAIT_SECONDS."""
    end = time.monotonic() + _WAIT_SECONDS
    while not work.is_completed() and time.monotonic() < end:
        time.sleep(_POLL_SECONDS)
    return work.is_completed()
