"""Equalizer: makes the weights and buffers of all ranks equal, once they have voted to average.

Under `weightmesh run --ddp` the machines have different weights between the background syncs of
`replica`, their Mesh. There are two ways to average them:

- The *live* weights, which are being trained, go through the Mesh.
- Weights that the script has *swapped* in for a moment, such as an EMA, bypass it. So does a
  *follower*, a second module that holds such weights, and an edit of this step's average.

Afterwards the ranks compare checksums. `votes` has the state of each rank that takes part, and
`key` identifies that vote. A fast machine may already be beyond `key.step`.
"""

from __future__ import annotations

import contextlib
import json

import torch

from ..._native.transfer import TransferError
from ..._values.encoding import is_plain_tensor
from ..._values.values import local_part
from ..base.keys import Key
from ..collectives import module_sync
from ..collectives.agent_client import AgentClient
from ..script.models import Models
from .backups import Backups
from .followers import Follower, Followers
from .replica import Replica
from .votes import Vote, by_shard
from .weight_sample import WeightSample
from .weight_watch import WeightWatch


class Equalizer:
    """All ranks call the methods that take a `key` together. `agent` reaches the other ranks."""

    def __init__(
        self, agent: AgentClient, models: Models, followers: Followers, replica: Replica
    ) -> None:
        self._agent, self._models, self._replica = agent, models, replica
        self.followers = followers
        self._passes = agent.passes  # counts the script's steps
        # Under FSDP2 each local rank holds another shard, so only like shards are compared.
        self.shards = agent.local_world_size if replica.is_sharded else 1
        trained = [each for each in models.trained() if local_part(each).numel()]
        # Detects changes of the weights outside the optimizer, by comparing samples.
        self.watch = WeightWatch(
            trained, self._passes, bool(models.optimizers()), replica.on_large_edit
        )
        self.watch.is_averaged = True  # the run begins with equal weights
        # Writes an average back after the script has restored weights from before it.
        self.backups = Backups(self.watch, replica, agent.local_rank)
        self.averaged_step = self._passes.step  # of the last successful average, or -1
        self.averaged_ranks = 0  # how many ranks took part in the last average
        # The step and the digest of swapped weights that all ranks have in common.
        self._averaged_swap: tuple[int, str | None] | None = None

    @property
    def has_averaged(self) -> bool:
        """Whether this step has had an average. The script may have edited the result."""
        return self.averaged_step == self._passes.step and self.watch.is_averaged

    def has_averaged_swap(self, now: WeightSample) -> bool:
        """Whether `now` is a sample of swapped weights that this step has averaged already."""
        return self._averaged_swap == (self._passes.step, now.digest)

    def average_live_weights(self, key: Key, votes: dict[int, Vote]) -> bool:
        """Averages through the Mesh. Returns whether the checksums agree afterwards."""
        step, now = self._passes.step, self.watch.sample()
        # If this only repeats an average, the script may still restore a backup from before that
        # one. So the weights from then are kept.
        is_repeated = all(each.lacks_update and not each.edit.share for each in votes.values())
        if is_repeated or self.watch.has_undone_average(now):
            self.backups.redo_average(now)
        else:
            self.backups.before_average(self._models.statistics().values())
            self.watch.before_average(now)
        self._catch_up(step, votes)
        self._replica.average()
        is_equal = self._verify(key, self._models.broadcast_buffers(), self.watch.parameters)
        self.backups.after_average()
        self.watch.after_average(key.step)
        self.averaged_step = step if is_equal and key.step == step else -1
        self.averaged_ranks = len(votes)
        return is_equal

    def _catch_up(self, step: int, votes: dict[int, Vote]) -> None:
        # The Mesh first catches up with the script's step, but only if all machines are at the same
        # step. A machine that is ahead would wait for the next sync of the others.
        is_in_step = len({(each.step, each.mesh_step) for each in votes.values()}) == 1
        mesh_step = self._replica.steps
        if is_in_step and not any(each.has_reset for each in votes.values()):
            self._replica.advance_to(step)
        elif self._agent.is_joining and any(x.mesh_step > mesh_step for x in votes.values()):
            # The step of a late machine's weights may have had its average already.
            self._replica.advance_to(mesh_step + 1 - self._replica.config.step_offset)

    def average_swapped_weights(self, key: Key, votes: dict[int, Vote]) -> bool:
        """Averages swapped-in weights directly. Returns whether the checksums agree afterwards.

        The Mesh would take the swap and its reversal for two resets, and lose its momentum, so it
        is bypassed. If the script keeps these weights after all, their plain mean is as good.
        """
        agent, parameters = self._agent, self.watch.parameters
        # Under FSDP2 one shard may be a restored backup, while another has an edit.
        if self.watch.has_undone_average(now := self.watch.sample()):
            self.backups.redo_average(now)
        checksums = by_shard({k: each.checksum for k, each in votes.items()}, self.shards)
        if any(len(set(each.values())) > 1 for each in checksums):  # all may have loaded one file
            nodes = sorted(set(map(agent.layout.node_of, votes)))
            named = {str(k): each.detach() for k, each in enumerate(parameters)}
            module_sync.average_across_nodes(named, agent, nodes, key, self._replica.is_sharded)
            self._replica.broadcast_within_machine(parameters)
        buffers = {**self._models.broadcast_buffers(), **self._models.statistics()}
        if is_equal := self._verify(key, buffers, parameters):
            self._averaged_swap = key.step, self.watch.sample().digest
        return is_equal

    def average_followers(self, wanted: list[str], key: Key, votes: dict[int, Vote]) -> None:
        """Averages those of the `wanted` followers that all ranks have changed."""
        # After a swap, a follower may hold the live weights.
        if any(each.obstacle or each.may_be_swapped for each in votes.values()):
            return
        own = {each.name: each for each in self.followers.all()}
        common = [own[x] for x in wanted if all(x in each.followers for each in votes.values())]
        different = [each for each in common if self._differs(each, votes)]
        # If a machine dies during the transfer, the next access tries again.
        if different and not self._average_modules(different, key, votes):
            return
        for each in common:
            # A rank that is ahead has shared a part of an update that another has yet to make. It
            # must take part in one more average, even if it makes no further update itself.
            progress = {rank: vote.progress_of(each.name) for rank, vote in votes.items()}
            if progress[self._agent.rank] == min(progress.values()):
                each.settle()
            if each.name not in votes[self._agent.rank].updated_followers:
                each.expect_update()  # the average is not the script's update

    def _differs(self, follower: Follower, votes: dict[int, Vote]) -> bool:
        checksums = {rank: each.followers[follower.name] for rank, each in votes.items()}
        return any(len(set(each.values())) > 1 for each in by_shard(checksums, self.shards))

    def _average_modules(self, followers: list[Follower], key: Key, votes: dict[int, Vote]) -> bool:
        """Returns whether the checksums agree afterwards."""
        agent, is_sharded = self._agent, self._replica.is_sharded
        parameters = [local_part(x).detach() for each in followers for x in each.parameters()]
        named = {str(k): each for k, each in enumerate(parameters) if each.numel()}
        nodes = sorted(set(map(agent.layout.node_of, votes)))
        # A late machine's follower lacks the earlier steps, so it must not enter a mean.
        if any(each.is_late for each in votes.values()):
            with contextlib.suppress(TransferError):  # a machine has died meanwhile
                module_sync.copy_across_nodes(named, agent, len(nodes), key, is_sharded)
        else:
            module_sync.average_across_nodes(named, agent, nodes, key, is_sharded)
        if not is_sharded:
            self._replica.broadcast_within_machine(parameters)
        buffers = [x.detach() for each in followers for x in each.buffers() if is_plain_tensor(x)]
        return self._verify(key, {str(k): each for k, each in enumerate(buffers)}, parameters)

    def broadcast_buffers(self, key: Key) -> None:
        """Gives all ranks the buffers of the lowest one, without an average."""
        self._verify(key, self._models.broadcast_buffers(), self.watch.parameters)

    def _verify(
        self, vote_key: Key, buffers: module_sync.NamedTensors, parameters: list[torch.Tensor]
    ) -> bool:
        """Returns whether all ranks have equal `parameters`. Makes their `buffers` equal."""
        agent, key = self._agent, vote_key.for_checksums()
        own = module_sync.Fingerprint.of(parameters), module_sync.buffer_checksum(buffers)
        values = agent.all_gather(key, json.dumps(own).encode())
        if agent.rank not in values:
            return False
        of_parameters, of_buffers = zip(*map(json.loads, values.values()))
        # Those of each machine's local rank 0.
        buffers_by_node = [
            each for k, each in zip(values, of_buffers) if k == agent.layout.first_rank_beside(k)
        ]
        if len(set(buffers_by_node)) > 1:
            with contextlib.suppress(TransferError):  # a machine has died meanwhile
                module_sync.copy_across_nodes(buffers, agent, len(buffers_by_node), key)
        if len(set(of_buffers)) > 1:
            module_sync.assign(buffers, self._replica.from_first_rank(buffers))
        # Under FSDP2 only the ranks that hold the same shard can be compared.
        fingerprints = map(module_sync.Fingerprint._make, of_parameters)
        shards = by_shard(dict(zip(values, fingerprints)), self.shards)
        return all(alike[min(alike)].matches(each) for alike in shards for each in alike.values())
