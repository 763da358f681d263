"""The ranks of a sharded model as one replica. Rank k is a Replica of the run `<run_id>#<k>`."""
from __future__ import annotations

import logging
import struct
import time

import torch
import torch.distributed as dist

from . import _library
from ._group import portable
from ._replica import RETRY_PATIENCE_MS, Replica, Result, next_try

_log = logging.getLogger("weightmesh")

_RETRY_SECONDS = 1
_JOINS_MAX = 3  # at the entry
# A shard that has joined waits this long for the others before it takes part in one more round.
_PATIENCE_SECONDS = 0.1
_LOOK_SECONDS = 0.002
_OFFSET = struct.Struct("<q")
_ALONE = Result(False)


class ShardedReplica:
    """Has the methods of Replica. All ranks call them together, and get the same result.

    Either all shards are in their runs, at the same step, or none is. Otherwise the model would have
    parts of two ages. Each run has its own round numbers, because a consensus takes more rounds in
    one than in another. Results count in the rounds of shard 0.
    """

    def __init__(self, options, weights, waiting):
        self.status = "new"
        self._weights = weights
        self._group = weights.group
        self._rejoin_timeout_ms = options.rejoin_timeout_ms
        self._start_limits = options.start_timeout_ms, options.start_patience_ms
        options.run_id, options.replica_name = self.common((options.run_id, options.replica_name))
        self._given = options  # keeps alive what the copy points to
        own = type(options).from_buffer_copy(options)
        own.run_id = b"%s#%d" % (options.run_id, weights.shard)
        own.rejoin_timeout_ms = _library.NEVER_REJOIN  # no shard may do that by itself
        self._in_lockstep = options.mode in (0, _library.LOCKSTEP)
        self._shard = Replica(own, weights, waiting)
        self._offset = 0  # a round of shard 0, less the round of this shard at the same step
        self._has_joined = False  # so the offset is from another replica
        self._retry_at = 0.0

    def enter(self) -> Result:
        """Shard 0 goes first. So a group cannot found one run while another group founds the next."""
        result = self._found()
        if result.rejoined:  # the run has started, so all shards must join it at once
            for _ in range(_JOINS_MAX):
                result = self._join(*self._start_limits)
                if result.in_mesh:
                    break
            else:
                raise RuntimeError("the shards could not join their runs together: the log says why")
        self._settle(result.in_mesh)
        return result

    def exchange(self) -> Result:
        if self.status == "training":
            result = self._exchange()
            if result.in_mesh:
                return result
        began = time.monotonic()
        if self._rejoin_timeout_ms == _library.NEVER_REJOIN or self.common(began < self._retry_at):
            return _ALONE
        joined = self._join(self._rejoin_timeout_ms, RETRY_PATIENCE_MS)
        if not joined.in_mesh:
            self._retry_at = next_try(began, _RETRY_SECONDS)
            return _ALONE
        result = self._exchange()
        return result._replace(rejoined=True, blob=joined.blob, newest=result.newest or joined.round)

    def agree(self, epsilon, seconds) -> Result:
        if self.status != "training":
            return _ALONE
        if epsilon is not None:
            epsilon /= self._weights.shards  # the distances of the shards add up
        results = self._on_all(lambda: self._shard.agree(epsilon, seconds))
        result = self._count_from(results)._replace(
            rejoined=any(one.rejoined for one in results), agreed=all(one.agreed for one in results)
        )
        self._settle(result.in_mesh)
        return result

    def common(self, value):
        """The value of rank 0."""
        box = [value]
        dist.broadcast_object_list(box, dist.get_global_rank(self._group, 0), self._group)
        return box[0]

    def share(self, blob: bytes) -> None:
        self._shard.share(_OFFSET.pack(self._offset) if blob and self._weights.shard else blob)

    def fetch(self) -> bytes:
        """Also finds out whether a consensus has changed the offsets while the shards were joining.
        Then they are in different steps, so they leave, and the next exchange joins again."""
        if self.status != "training":
            return b""
        (first, _), *others = self._on_all(lambda: (self._shard.fetch(), _OFFSET.pack(self._offset)))
        if self._has_joined and any(theirs not in (own, b"") for theirs, own in others):
            _log.warning("the run had a consensus while this replica joined, so it joins once more")
            self.status = "alone"
            self.leave()
        return first

    def report(self, name: str, value: float) -> None:
        if self.status == "training":
            self._shard.report(name, value)

    def replicas(self) -> int:
        return self._shard.replicas()

    def leave(self) -> None:
        self._shard.leave()

    def _found(self) -> Result:
        attach = self._shard.enter
        is_first = self._weights.shard == 0
        try:
            first = self._on_all(lambda: attach() if is_first else None)[0]
            if not first.in_mesh or first.rejoined:
                return first
            results = self._on_all(lambda: first if is_first else attach())
            if any(one.rejoined for one in results):
                return first._replace(rejoined=True)
            return self._count_from(results)
        except BaseException:  # Ctrl-C as well
            self.leave()
            raise

    def _count_from(self, results) -> Result:
        """The shards are at the same step after these rounds."""
        self._offset = results[0].round - results[self._weights.shard].round
        self._has_joined = False
        fell_behind = any(one.fell_behind for one in results)
        return Result(all(one.in_mesh for one in results), results[0].round, fell_behind=fell_behind)

    def _exchange(self) -> Result:
        def act():
            result = self._shard.exchange()
            return result._replace(newest=result.newest and result.newest + self._offset)

        results = self._on_all(act)
        in_mesh = all(one.in_mesh for one in results)
        if in_mesh and self._in_lockstep and len({one.newest for one in results} - {0}) > 1:
            _log.warning("this replica fell behind, and its shards are in different rounds now")
            in_mesh = False
        self._settle(in_mesh)
        if not in_mesh:
            return _ALONE
        sums = {
            name: sum(getattr(one, name) for one in results)
            for name in ("segments", "arrived", "late", "difference_squared")
        }
        return results[0]._replace(wait_seconds=max(one.wait_seconds for one in results), **sums)

    def _join(self, timeout_ms: int, patience_ms: int) -> Result:
        """If any shard fails, all keep the weights that they had."""
        self.leave()
        self._has_joined = True
        kept = [value.to("cpu", copy=True) for value in self._weights.all()]
        result = _ALONE
        try:
            joined = self._on_all(lambda: self._join_shard(timeout_ms, patience_ms))
            if all(one.in_mesh for one in joined):
                last = max(one.round for one in joined)
                own = joined[self._weights.shard]
                if all(self._on_all(lambda: self._idle_until(own.round, last))):
                    result = joined[0]._replace(round=last)
        finally:
            if not result.in_mesh:
                self.leave()
                for value, before in zip(self._weights.all(), kept):
                    value.copy_(before)
        return result

    def _join_shard(self, timeout_ms: int, patience_ms: int) -> Result:
        """The runs admit their shards in different rounds. The other replicas wait for a shard that is
        in, and cannot reach the round of the next one. So it exchanges until all shards are in."""
        try:
            result = self._shard.join_again(timeout_ms, patience_ms)
        finally:
            mark = torch.zeros(1, device=self._weights.group_device)
            all_are_in = dist.all_reduce(mark, group=self._group, async_op=True)
        if not (result.in_mesh and result.blob):
            if result.in_mesh:
                _log.warning("cannot join the run: the other replicas have not told their step yet")
            self.leave()
            return _ALONE
        if self._weights.shard > 0:
            (self._offset,) = _OFFSET.unpack(result.blob)
        round = result.round
        while not _ends_soon(all_are_in):
            done = self._shard.exchange()
            round = done.newest or round + 1
            if not done.arrived:  # the others are not waiting for this shard
                break
        return result._replace(round=round + self._offset)

    def _idle_until(self, round: int, last: int) -> bool:
        """Takes part in the rounds after `round` without training. False if the shard got lost."""
        while round < last:
            done = self._shard.exchange()
            if not done.in_mesh:
                return False
            round = done.newest + self._offset if done.newest else round + 1
        return round == last or not self._in_lockstep

    def _on_all(self, act) -> list:
        """The results of act() by rank. An error of one rank is raised on all of them."""
        result = error = None
        try:
            result = act()
        except BaseException as raised:  # Ctrl-C, too: the others wait
            error = raised
        answers = [None] * self._weights.shards
        dist.all_gather_object(answers, (result, portable(error)), self._group)
        for raised in (error, *(sent for _, sent in answers)):
            if raised is not None:
                raise raised
        return [result for result, _ in answers]

    def _settle(self, in_mesh: bool) -> None:
        if in_mesh:
            self.status = "training"
            return
        is_drained = "drained" in self._on_all(lambda: self._shard.status)
        self.status = "drained" if is_drained else "alone"
        if self._shard.status == "training":
            _log.warning("%s: another shard has lost its run, so this one leaves, too", self.status)
        self.leave()


def _ends_soon(work) -> bool:
    end = time.monotonic() + _PATIENCE_SECONDS
    while not work.is_completed() and time.monotonic() < end:
        time.sleep(_LOOK_SECONDS)
    return work.is_completed()
