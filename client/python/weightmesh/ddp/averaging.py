"""Averager: gives all ranks the same model before a script evaluates it, saves it or ends.

Under `weightmesh run --ddp` the machines have different weights between the background syncs of the
Mesh. Any rank may request an average alone, as rank 0 does before it saves. The others are
interrupted where they next wait: at the start of a step, or in a collective. Then:

1. All ranks all-gather a Vote, which describes the state of their weights. From the votes each rank
   finds the same *obstacle*, if there is one: a reason against averaging, as text for the user.
2. Without an obstacle they average. The *live* weights, which are being trained, go through the
   Mesh. Weights that the script has *swapped* in for a moment, such as an EMA, bypass it.
3. They compare checksums, to confirm that all have the same model.

A *hint* is an access that may not need an average, such as `state_dict()`. An *edit* is a change of
the weights outside the optimizer, and a *jump* is a large edit that stays, such as a reset. Weights
are *perturbed* if they are edited between a backward pass and its update, as by SAM. Arguments
named `now` are a sample of the present weights.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.

The collaborators:

- `replica` is the Mesh, the object that syncs the weights. Its step may lag behind the script's.
- `passes` counts the script's steps. Its `awaits_update` is true from a backward pass until the
  next optimizer step.
- `watch` detects edits by comparing samples with a *baseline*, the weights as the last update, sync
  or average left them. Its `is_averaged` says that the baseline is an average, and `updates` counts
  the optimizer steps. An edit's `share` is the share of elements changed, so 0 means no edit.
- `backups` writes an average back after the script has restored weights from before it.

A request passes through `on_access`, `_obtain`, `_request_until_settled` and `_request_once`. From
`_take_part` on, the requester and the interrupted ranks run the same code.
"""

from __future__ import annotations

import contextlib
import json
import time
from typing import Callable, NamedTuple

from .._native.transfer import TransferError
from .._state.values import local_part
from . import module_sync
from .access_patterns import Access, AccessPatterns, TimeBudget
from .agent_client import AgentClient
from .backups import Backups
from .call_site import CallSite
from .daemon_client import Op
from .keys import ATTEMPTS_MAX, Key
from .models import Models
from .replica import Replica
from .reports import AVERAGE, Reports
from .rescue import Rescue
from .votes import (
    AT_DIFFERENT_LINES,
    HAS_JUMPED,
    Proposal,
    Vote,
    by_shard,
    find_obstacle,
    find_obstacle_of_shards,
)
from .weight_sample import WeightSample
from .weight_watch import WeightWatch

# Reasons for which an access gets no average.
STILL_DIFFERENT = "the machines' weights have different checksums after the average"
_TOO_EXPENSIVE = (
    "the script needs so many averages that they would take over 10 % of the time. Evaluate, "
    "swap weights or save less often"
)
_RANKS_DO_NOT_COME = "the other ranks of this machine have not come. Let them wait in a barrier"
_RANKS_HAVE_GONE_ON = "other ranks have gone on or ended"
_OTHER_THREAD = "it runs on another thread. Give that thread a copy of the state_dict"

# A request is made this often if the checksums differ, as when a machine dies during the average.
_TRIES_MAX = 3
# A rank gives up its request after this share of the backend's timeout. Otherwise NCCL's watchdog
# would abort the local ranks that wait for it.
_BACKEND_TIMEOUT_SHARE = 0.8


class _Request(NamedTuple):
    """Why this rank wants an average, and at which line of the script."""

    # A hint, an evaluation, a save, a collective into parameters, or the END of the training.
    access: Access
    site: CallSite
    is_budgeted: bool = False  # the average is optional, and counts against the TimeBudget


class _Outcome(NamedTuple):
    """The result of the last vote at this rank's own step."""

    obstacle: str = ""
    # Some rank has requested the average and is not ending, so it may request another.
    has_other_requester: bool = False


class Averager:
    """One rank's part in all averages of a run. It lives as long as `replica`, the Mesh.

    Call its methods within Passes.internal, which turns the hooks off.
    """

    def __init__(
        self, agent: AgentClient, models: Models, replica: Replica, reports: Reports, rescue: Rescue
    ) -> None:
        self._agent, self._models, self._replica = agent, models, replica
        self._passes, self._reports, self._rescue = agent.passes, reports, rescue
        # Under FSDP2 each local rank holds another shard, so only like shards are compared.
        self._shards = agent.local_world_size if replica.is_sharded else 1
        trained = [each for each in models.trained() if local_part(each).numel()]
        self.watch = WeightWatch(
            trained, self._passes, bool(models.optimizers()), replica.on_large_edit
        )
        self.watch.is_averaged = True  # the run begins with equal weights
        self.backups = Backups(self.watch, replica, agent.local_rank)
        self._averaged_step = self._passes.step  # of the last successful average, or -1
        self._averaged_ranks = 0  # how many ranks took part in the last average
        self._first_step = self._passes.step
        # The first recognizes lines that run every few steps. The second limits the time that
        # optional averages take.
        self._patterns, self._budget = AccessPatterns(), TimeBudget()
        self._outcome = _Outcome()
        self._peer_has_left_at = -1  # a step at which no further average is possible
        self._reset_step = -1  # at which the script has replaced weights, until their average
        self._gave_up_at = -1  # a step at which the other local ranks have not come
        # The step and the digest of swapped weights that all ranks have in common.
        self._common_edit: tuple[int, str | None] | None = None
        self._wants_buffers = False
        self._newest_votes: dict[int, Key] = {}  # the key of the last vote of each step
        # The obstacle of the last refused request, by its site, step and digest of the weights.
        self._refused: dict[tuple[int, int, str | None], str] = {}
        # Votes also carry each rank's Proposal to save or stop. The Ending sets these callbacks.
        # on_proposals gets the proposals by rank, and the first step that no rank has reached.
        self.propose: Callable[[], Proposal] = Proposal
        self.on_proposals: Callable[[dict[int, Proposal], int | None], None] = lambda *_: None

    @property
    def has_averaged(self) -> bool:
        """Whether this step has had an average. The script may have edited the result."""
        return self._averaged_step == self._passes.step and self.watch.is_averaged

    def is_at_last_step(self) -> bool:
        """Whether the script has finished the last update of a run whose length is known."""
        run = self._replica.config
        return run.step_offset + self._passes.step == run.length and not self._passes.awaits_update

    def on_access(self, access: Access) -> str:
        """Averages if this access needs it.

        Returns the obstacle if an explicit access gets no average, and otherwise "". A hint is
        ignored if it recurs every few steps, or if the weights are perturbed.
        """
        site = CallSite()
        # A line that recurs belongs to the training loop. After the last step it gets its average
        # anyway, because the final model may be read there.
        recurs = self._patterns.recurs(access, site.frames, self.watch.updates)
        recurs = recurs and not self.is_at_last_step()
        if recurs and access == Access.HINT:
            return ""
        now = self.watch.sample()
        if access == Access.HINT and self.watch.is_perturbed(now):
            return ""
        # Swapped weights cross the link unquantized, and often after an average of the live ones.
        is_costly = access in (Access.HINT, Access.EVALUATION) and self.watch.may_be_swapped(now)
        obstacle = self._obtain(_Request(access, site, recurs or is_costly), now)
        # The script may have copied the weights for this save at a hint in the same step, so that
        # hint must keep getting its average.
        if access == Access.SAVE and obstacle != _TOO_EXPENSIVE:
            self._patterns.on_save(self.watch.updates)
        # If this step has had its average, a single rank may do with those weights what it likes,
        # as under torchrun. Only an obstacle that concerns all ranks is then worth a warning.
        concerns_all = obstacle in (_TOO_EXPENSIVE, AT_DIFFERENT_LINES, STILL_DIFFERENT)
        if access == Access.HINT or (self.has_averaged and not concerns_all):
            return ""
        if obstacle:
            place = f"{access.value} at {site}" if site.frames else access.value
            self._reports.on_missed_average(place, obstacle)
        return obstacle

    def on_background_save(self, holds_live_weights: bool) -> None:
        """Notes a save on another thread, which cannot wait for an average.

        Usually that thread writes a copy, which the main thread has taken at an earlier hint. If it
        writes the live weights instead, the user is warned.
        """
        self._patterns.on_save(since_update=0)
        if holds_live_weights and self._averaged_step != self._passes.step:
            self._reports.on_missed_average(f"{Access.SAVE.value} at {CallSite()}", _OTHER_THREAD)

    def average(self) -> None:
        """Averages for this package's own saves and copies, whatever the cost."""
        self._obtain(_Request(Access.SAVE, CallSite()), self.watch.sample())

    def hold_vote(self) -> None:
        """Makes all ranks exchange their votes without averaging, so that they see a Proposal."""
        self._request_once(None)

    def on_jump(self) -> None:
        """Call it when the script has reset or rolled back its weights.

        It holds a vote, after which the step barrier waits until all machines have reached this
        step. So the reset cannot reach a machine that has yet to save its model.
        """
        recurs = self._patterns.recurs(Access.HINT, "a jump", self.watch.updates)
        # The flag makes `_act_on` average after the reset. Jumps that come every few steps get no
        # such average.
        if self._replica.has_replaced_weights() and not recurs:
            self._reset_step = self._passes.step
        self._request_once(None)

    def broadcast_buffers(self) -> None:
        """Gives all ranks the buffers of the lowest one, without an average."""
        self._wants_buffers = True
        self._request_once(None)
        self._wants_buffers = False

    def on_interrupt(self, key: Key) -> None:
        """Takes part in the vote that another rank has begun."""
        self._take_part(key, None)

    def _obtain(self, request: _Request, now: WeightSample) -> str:
        """Requests an average unless the weights are equal already. Returns the obstacle, or ""."""
        if self.has_averaged:
            # The script may have changed the weights since this step's average.
            if self._passes.step == self._first_step or not self.watch.edit(now).share:
                return ""
            if self.watch.has_undone_average(now):
                self.backups.redo_average(now)
                if self._agent.local_world_size == 1:
                    return ""
                request = request._replace(is_budgeted=False)  # the other local ranks need it, too
        # These swapped weights have been averaged already.
        if self._common_edit == (self._passes.step, now.digest):
            return ""
        if self._peer_has_left_at == self._passes.step:
            return _RANKS_HAVE_GONE_ON
        if request.is_budgeted and not self._budget.allows(self._passes.step, time.monotonic()):
            return _TOO_EXPENSIVE
        situation = request.site.id, self._passes.step, now.digest
        if situation in self._refused:  # such as the next batch of an evaluation
            return self._refused[situation]
        obstacle = self._request_until_settled(request)
        site_id, step, _ = situation
        self._refused = {(site_id, step, self.watch.sample().digest): obstacle} if obstacle else {}
        return obstacle

    def _request_until_settled(self, request: _Request) -> str:
        """Repeats the request while its obstacle may pass. Returns the last obstacle, or "".

        The checksums may agree on another try, which is worth its time only for a save or the end.
        At the end, a rank also retries as long as another rank may still request an average.
        """
        failures = 0
        while obstacle := self._request_once(request):
            if obstacle in (STILL_DIFFERENT, AT_DIFFERENT_LINES):
                failures += 1
            if obstacle == STILL_DIFFERENT:
                tries_again = failures < _TRIES_MAX and request.access in (Access.SAVE, Access.END)
            elif obstacle == AT_DIFFERENT_LINES and request.access != Access.END:
                # The other line may be a hint, from which its rank goes on.
                tries_again = failures < _TRIES_MAX and request.access != Access.HINT
            else:  # rank 0 may evaluate its moving average, swap back, and then save
                tries_again = request.access == Access.END and self._outcome.has_other_requester
            if not tries_again:
                break
        return obstacle

    def _request_once(self, request: _Request | None) -> str:
        """Holds one vote, and returns its obstacle. Without a `request` it asks for no average."""
        agent, step = self._agent, self._passes.step
        self._outcome = _Outcome(_RANKS_DO_NOT_COME)
        # Each vote of a step needs a key of its own, so a repeated vote counts as a new attempt.
        key, newest = Key.of_vote(agent.collective_count, step, 0), self._newest_votes.get(step)
        if newest is not None and newest >= key:
            if newest.attempt + 1 == ATTEMPTS_MAX:
                return _TOO_EXPENSIVE
            key = Key.of_vote(agent.collective_count, step, newest.attempt + 1)
        message = agent.make_request(Op.AVERAGE, key)
        # At the end the rank waits as long as the script's own timeout allows.
        if request is None or request.access != Access.END:
            timeout_ms = int(_BACKEND_TIMEOUT_SHARE * agent.backend_timeout_ms)
            if self._gave_up_at == step:  # a second wait would outlast the backend's timeout
                return _RANKS_DO_NOT_COME
            message = message._replace(timeout_ms=timeout_ms)
        # The agent answers with an interrupt once all local ranks wait, and otherwise times out.
        # `is_waiting` means that an exception has cut an earlier request short, after which the
        # connection is unusable.
        if not agent.is_waiting and (reply := agent.send(message)).is_interrupt:
            self._take_part(reply.key, request)
        else:
            self._gave_up_at = step
        return self._outcome.obstacle

    def _vote(self, key: Key, request: _Request | None) -> Vote:
        """Describes this rank's weights and wishes for the vote `key`."""
        watch, obstacle = self.watch, ""
        watch.check_last_update()
        now = watch.sample()
        # An obstacle completes the sentence "rank N ...". The flag is set during the forward pass
        # of FSDP2 and SyncBatchNorm, when no weight may change.
        if self._passes.is_uninterruptible:
            obstacle = "waits for a collective within its forward pass. Put a barrier before that"
        elif not self._replica.fits_model():
            obstacle = "has moved its model or changed its layers. Call model.eval() before that"
        elif watch.is_perturbed(now) and request is None:
            obstacle = "has perturbed its weights within an update"
        # This rank has since reset the weights that the requester wants to average.
        elif watch.jump_step > key.step:
            obstacle = HAS_JUMPED
        vote = Vote(
            self._passes.step,
            edit_at_step=watch.accepted_edit(key.step),
            last_edit=watch.last_edit,
            last_move=watch.last_move(),
            obstacle=obstacle,
            site=request.site.id if request else None,
            is_final=request is not None and request.access == Access.END,
            is_budgeted=request is not None and request.is_budgeted,
            is_averaged=self.has_averaged,
            mesh_step=self._replica.steps,
            has_reset=self._reset_step == key.step,
            wants_buffers=self._wants_buffers,
            proposal=self.propose(),
        )
        # A restored backup is not reported as an edit, because `backups` will repair it.
        if not watch.has_undone_average(now):
            vote = vote._replace(edit=watch.edit(now))
        if vote.may_be_swapped or self._shards > 1:  # perhaps only another shard shows the swap
            vote = vote._replace(checksum=module_sync.parameter_checksum(watch.parameters))
        return vote

    def _all_gather(self, key: Key, value: bytes) -> dict[int, bytes]:
        """Returns the values by rank. Ranks that do not train give none, and are left out."""
        values = self._agent.values_by_rank(self._agent.request(Op.ALL_GATHER, key, value))
        return {rank: each for rank, each in values.items() if each}

    def _take_part(self, key: Key, request: _Request | None) -> None:
        """Exchanges the votes, acts on them, and records the outcome."""
        step = self._passes.step
        values = self._all_gather(key, self._vote(key, request).encode())
        votes = {rank: Vote.decode(each) for rank, each in values.items()}
        self._newest_votes = {k: x for k, x in self._newest_votes.items() if k >= step}
        self._newest_votes[key.step] = key
        obstacle = _RANKS_HAVE_GONE_ON
        if self._agent.rank in votes:  # otherwise the others have voted without this rank
            # A vote `is_final` if its rank leaves the run afterwards.
            goes_on = not any(each.is_final for each in votes.values())
            next_step = max(each.step for each in votes.values()) + 1 if goes_on else None
            self.on_proposals({rank: each.proposal for rank, each in votes.items()}, next_step)
            obstacle = self._act_on(key, votes, request)
        # A vote for another step says nothing about this rank's own request. Only the requesters
        # have a `site`.
        if key.step == step:
            are_final = [each.is_final for each in votes.values() if each.site is not None]
            self._outcome = _Outcome(obstacle, not all(are_final))
            if any(are_final) and not obstacle:
                self._peer_has_left_at = step

    def _act_on(self, key: Key, votes: dict[int, Vote], request: _Request | None) -> str:
        """Averages unless the votes show an obstacle. Returns that obstacle, or ""."""
        if all(each.site is None for each in votes.values()):  # nobody has requested an average
            # After a reset on all ranks they average anyway. Otherwise a background sync might
            # combine one machine's reset with an older update of another.
            if all(each.has_reset and not each.obstacle for each in votes.values()):
                self._average_live_weights(key, votes)
            elif any(each.wants_buffers for each in votes.values()):
                self._verify(key, self._models.broadcast_buffers())
            return _RANKS_HAVE_GONE_ON
        # This step has had its average, and some of the ranks that took part have left since.
        if all(each.is_averaged for each in votes.values()) and len(votes) < self._averaged_ranks:
            return _RANKS_HAVE_GONE_ON
        # These compare the ranks' edits, and object if only some ranks have swapped weights in.
        find = find_obstacle_of_shards if self._replica.is_sharded else find_obstacle
        if obstacle := find(votes, key.step, key.attempt, self._agent.local_world_size):
            return obstacle
        began = time.monotonic()
        # The weights count as swapped if all ranks that hold some shard have swapped it.
        swaps = {k: each.may_be_swapped and each.step == key.step for k, each in votes.items()}
        if any(all(alike.values()) for alike in by_shard(swaps, self._shards)):
            is_equal = self._average_swapped_weights(key, votes)
        else:
            is_equal = self._average_live_weights(key, votes)
        if any(each.is_budgeted for each in votes.values()):
            self._budget.spend(began, time.monotonic())
        if request is not None:
            place = f"{AVERAGE} at {request.site}"
            self._reports.on_wait(place, time.monotonic() - began, self._reports.waited[place])
        return "" if is_equal else STILL_DIFFERENT

    def _average_live_weights(self, key: Key, votes: dict[int, Vote]) -> bool:
        """Takes a global average through the Mesh.

        Returns whether the checksums agree afterwards.
        """
        step, now = self._passes.step, self.watch.sample()
        self.backups.before_average(now)
        self.watch.before_average(now)
        # The Mesh first catches up with the script's step, but only if all machines are at the same
        # step. A machine that is ahead would wait for the next sync of the others.
        is_in_step = len({(each.step, each.mesh_step) for each in votes.values()}) == 1
        if is_in_step and not any(each.has_reset for each in votes.values()):
            self._replica.advance_to(step)
        self._replica.average()
        is_equal = self._verify(key, self._models.broadcast_buffers())
        self.watch.after_average(key.step)
        self._averaged_step = step if is_equal and key.step == step else -1
        self._averaged_ranks, self._reset_step = len(votes), -1
        # If rank 0 is lost, nobody would save the final model, so the lowest present rank does.
        if self.is_at_last_step():
            self._rescue.stand_in_for_rank_0()
        return is_equal

    def _average_swapped_weights(self, key: Key, votes: dict[int, Vote]) -> bool:
        """Averages swapped-in weights directly. Returns whether the checksums agree afterwards.

        The Mesh would take the swap and its reversal for two resets, and lose its momentum, so it
        is bypassed. If the script keeps these weights after all, their plain mean is as good.
        """
        agent, parameters = self._agent, self.watch.parameters
        checksums = by_shard({k: each.checksum for k, each in votes.items()}, self._shards)
        if any(len(set(each.values())) > 1 for each in checksums):  # all may have loaded one file
            nodes = sorted({rank // agent.local_world_size for rank in votes})
            named = {str(k): each.detach() for k, each in enumerate(parameters)}
            module_sync.average_across_nodes(named, agent, nodes, key, self._replica.is_sharded)
            self._replica.broadcast_within_machine(parameters)
        buffers = {**self._models.broadcast_buffers(), **self._models.statistics()}
        if is_equal := self._verify(key, buffers):
            self._common_edit = key.step, self.watch.sample().digest
        return is_equal

    def _verify(self, vote_key: Key, buffers: module_sync.NamedTensors) -> bool:
        """Returns whether all ranks have equal parameters. Makes their `buffers` equal."""
        agent, key = self._agent, vote_key.for_checksums()
        parameters = self.watch.parameters
        own = module_sync.Fingerprint.of(parameters), module_sync.buffer_checksum(buffers)
        values = self._all_gather(key, json.dumps(own).encode())
        if agent.rank not in values:
            return False
        of_parameters, of_buffers = zip(*map(json.loads, values.values()))
        buffers_by_node = of_buffers[:: agent.local_world_size]  # of each machine's local rank 0
        if len(set(buffers_by_node)) > 1:
            with contextlib.suppress(TransferError):  # a machine has died meanwhile
                module_sync.copy_across_nodes(buffers, agent, len(buffers_by_node), key)
        if len(set(of_buffers)) > 1:
            module_sync.assign(buffers, self._replica.from_first_rank(buffers))
        # Under FSDP2 only the ranks that hold the same shard can be compared.
        fingerprints = map(module_sync.Fingerprint._make, of_parameters)
        shards = by_shard(dict(zip(values, fingerprints)), self._shards)
        return all(alike[min(alike)].matches(each) for alike in shards for each in alike.values())
