"""Voter: the protocol by which the ranks of a `weightmesh run --ddp` job agree to average.

The machines have different weights between their background syncs, and an *average* makes them
equal. Any rank may request one alone, as rank 0 does before it saves. The *agents*, which replace
torchrun, interrupt the other ranks where they next wait: at the start of a step, or in a
collective. Those may be some steps beyond the vote's own `key.step`. Then all run `_take_part`:

1. All ranks all-gather a Vote, which describes the state of their weights. From the votes each rank
   finds the same *obstacle*, if there is one: a reason against averaging, as text for the user.
2. Without an obstacle the Equalizer averages, and compares checksums.

An *edit* is a change of the weights outside the optimizer, which `watch` detects. It may be a
*swap*, which puts other weights in for a moment, such as an EMA. A *jump* is a large edit that
stays, such as a reset. Weights are *perturbed* if they are edited between a backward pass and its
update, as by SAM. A *hint* is an access that may not need an average, such as `state_dict()`.
A *site* is the line of the script from which a request comes.
"""

from __future__ import annotations

import functools
import time
from typing import Callable, NamedTuple

from ..._model import undone_syncs
from ..base.call_site import CallSite
from ..base.daemon_client import Op
from ..base.keys import ATTEMPTS_MAX, Key
from ..base.reports import AVERAGE, Reports
from ..collectives import module_sync
from ..collectives.agent_client import AgentClient
from ..script.access_patterns import Access, AccessPatterns
from .equalizer import Equalizer
from .replica import Replica
from .rescue import Rescue
from .votes import (
    AT_DIFFERENT_LINES,
    HAS_JUMPED,
    Proposal,
    Vote,
    all_with_one_shard,
    are_usual_edits_of_average,
    awaited_followers,
    by_shard,
    due_followers,
    find_obstacle,
    find_obstacle_of_shards,
    has_request_from_before_a_jump,
    is_for_edited_average,
)

# Reasons for which an access gets no average.
STILL_DIFFERENT = "the machines' weights have different checksums after the average"
_TOO_MANY = "the script has needed too many averages within one step"
_RANKS_DO_NOT_COME = "the other ranks of this machine have not come. Let them wait in a barrier"
RANKS_HAVE_GONE_ON = "other ranks have gone on or ended"
_POSTPONED = "another rank's request comes first"

# A request is made this often if the checksums differ, as when a machine dies during the average.
_TRIES_MAX = 3
# A rank gives up its request after this share of the backend's timeout. Otherwise NCCL's watchdog
# would abort the local ranks that wait for it.
_BACKEND_TIMEOUT_SHARE = 0.8


class AverageRequest(NamedTuple):
    """Why this rank wants an average, and at which line of the script."""

    # A hint, an evaluation, a save, a collective into parameters, or the END of the training.
    access: Access
    site: CallSite
    expects_save: bool = False  # it is a hint, which a save has followed the last time


class _Outcome(NamedTuple):
    """The result of the last vote at this rank's own step."""

    obstacle: str = ""
    # Some rank has requested the average and is not ending, so it may request another.
    has_other_requester: bool = False
    # The vote has drawn in a rank that was waiting for an average at an earlier step.
    is_premature: bool = False
    have_all_swapped: bool = False


class Voter:
    """One rank's part in all votes. It lives as long as `replica`, the Mesh that does the syncs."""

    def __init__(
        self,
        agent: AgentClient,
        replica: Replica,
        equalizer: Equalizer,
        reports: Reports,
        rescue: Rescue,
        patterns: AccessPatterns,
    ) -> None:
        self._patterns = patterns  # knows which hints recur every few steps
        self._agent, self._replica, self._equalizer = agent, replica, equalizer
        self._passes, self._reports, self._rescue = agent.passes, reports, rescue
        self._outcome = _Outcome()  # `_take_part` sets it, also when it runs for an interrupt
        self._wants_buffers = False  # true only during `broadcast_buffers`
        self._wanted_followers: list[str] = []  # likewise during `average_followers`
        self._wants_final_followers = False
        self._awaits_followers = False  # the last vote has found a rank that has yet to update one
        self._is_requesting = False  # true while it takes part in the vote on its own request
        self._newest_vote_keys: dict[int, Key] = {}  # by step
        # By step and site: the ranks that have requested an average there.
        self._requesters: dict[tuple[int, int], set[int]] = {}

        # Each of these is the last step at which its event happened, or -1.
        self._final_average_step = -1  # an ending rank has had its average, so no other can follow
        self._reset_step = -1  # the script has replaced its weights; their average clears it
        self._timed_out_step = -1  # the other local ranks have not come to a vote
        self._all_refused_step = -1  # all ranks have requested at one site, and met an obstacle

        # Votes also carry each rank's Proposal to save or stop. The Ending sets these callbacks.
        # on_proposals gets the proposals by rank, and the first step that no rank has reached.
        self.propose: Callable[[], Proposal] = Proposal
        self.on_proposals: Callable[[dict[int, Proposal], int | None], None] = lambda *_: None
        # Likewise they carry the reports from which the work is dealt anew (dealing.py).
        self.report_deal: Callable[[], str] = str
        self.on_deal_reports: Callable[[list[str]], None] = lambda reports: None
        # And they carry the evidence of a script that undoes the syncs. If that is certain, all
        # ranks must refuse the script at this step, which none of them had reached.
        self.undone_syncs = undone_syncs.UndoneSyncs(trusts_exact_returns=True)
        self.refusal_step: int | None = None

    @property
    def has_had_final_average(self) -> bool:
        """Whether some rank has left after this step's average, so that no other can follow."""
        return self._final_average_step == self._passes.step

    @property
    def have_all_swapped(self) -> bool:
        """Whether each rank's weights looked like a swap in the vote on the last request."""
        return self._outcome.have_all_swapped

    def request_average(self, request: AverageRequest) -> str:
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
                return obstacle
        # The rank that lags may come to this line too, and must then get the same weights as we do.
        return self._request_once(request) if self._outcome.is_premature else ""

    def concerns_all(self, obstacle: str) -> bool:
        """Whether this obstacle to the last request has also kept the others from their average."""
        if obstacle in (_TOO_MANY, AT_DIFFERENT_LINES, STILL_DIFFERENT):
            return True
        return obstacle != RANKS_HAVE_GONE_ON and self._all_refused_step == self._passes.step

    def has_swapped(self) -> bool:
        """Whether this rank's model may hold other weights than those that it trains."""
        watch = self._equalizer.watch
        edit = watch.edit(watch.sample())
        return edit.may_be_swap(watch.lasting.usual, watch.lasting.update_distance())

    def hold_vote(self, has_reset: bool = False) -> None:
        """Makes all ranks exchange their votes, and so their Proposals, without a request.

        `has_reset` says that the script has replaced its weights. If all ranks have, they average.
        """
        if has_reset:
            self._reset_step = self._passes.step
        self._request_once(None)

    def broadcast_buffers(self) -> None:
        """Gives all ranks the buffers of the lowest one, without an average."""
        self._wants_buffers = True
        self._request_once(None)
        self._wants_buffers = False

    def average_followers(self, names: list[str], is_final: bool) -> None:
        """Averages those of these modules that all ranks have, such as an EMA of the model.

        The request that `is_final` is repeated until no rank lacks an update of them.
        """
        self._wanted_followers, self._wants_final_followers = names, is_final
        repeats = True
        while repeats:
            self._awaits_followers = False
            self._hold_once(None)
            repeats = is_final and self._awaits_followers
        self._wanted_followers, self._wants_final_followers = [], False

    def on_interrupt(self, key: Key) -> None:
        """Takes part in the vote that another rank has begun."""
        self._take_part(key, None)

    def _request_once(self, request: AverageRequest | None) -> str:
        """Gets a vote on `request`, and returns its obstacle. None asks for no average."""
        while (obstacle := self._hold_once(request)) == _POSTPONED:
            pass
        return obstacle

    def _hold_once(self, request: AverageRequest | None) -> str:
        agent, step = self._agent, self._passes.step
        self._outcome = _Outcome(_RANKS_DO_NOT_COME)
        # Each vote of a step needs a key of its own, so a repeated vote counts as a new attempt.
        key = Key.of_vote(agent.collective_count, step, attempt=0)
        newest = self._newest_vote_keys.get(step)
        if newest is not None and newest >= key:
            if newest.attempt + 1 == ATTEMPTS_MAX:
                return _TOO_MANY
            key = Key.of_vote(agent.collective_count, step, newest.attempt + 1)
        message = agent.make_request(Op.AVERAGE, key)
        # At the end the rank waits as long as the script's own timeout allows.
        is_ending = request is not None and request.access == Access.END
        if not is_ending:
            timeout_ms = int(_BACKEND_TIMEOUT_SHARE * agent.backend_timeout_ms)
            if self._timed_out_step == step:  # a second wait would outlast the backend's timeout
                return _RANKS_DO_NOT_COME
            message = message._replace(timeout_ms=timeout_ms)
        # The agent answers with an interrupt once all local ranks wait, and otherwise times out.
        # `is_waiting` means that an exception has cut an earlier request short, after which the
        # connection is unusable.
        if not agent.is_waiting and (reply := agent.send(message)).is_interrupt:
            self._is_requesting = request is not None
            self._take_part(reply.key, request)
            self._is_requesting = False
        else:
            self._timed_out_step = step
        return self._outcome.obstacle

    def _vote(self, key: Key, request: AverageRequest | None) -> Vote:
        """Describes this rank's weights and wishes for the vote `key`."""
        watch, obstacle = self._equalizer.watch, ""
        watch.check_last_update()
        now = watch.sample()
        # Each obstacle here completes the sentence "rank N ...".
        if self._passes.is_uninterruptible:  # within a forward pass of FSDP2 or SyncBatchNorm
            obstacle = "waits for a collective within its forward pass. Put a barrier before that"
        elif not self._replica.fits_model():
            obstacle = "has moved its model or changed its layers. Call model.eval() before that"
        # A rank that requests the average itself is judged by its edit instead.
        elif request is None and watch.is_perturbed(now) and not watch.is_ready_for_update(now):
            obstacle = "has perturbed its weights within an update"
        # This rank has since reset the weights that the requester wants to average.
        elif watch.jump_step > key.step:
            obstacle = HAS_JUMPED
        vote = Vote(
            self._passes.step,
            edit_at_step=watch.lasting.at_step(key.step),
            last_edit=watch.lasting.usual,
            last_move=watch.lasting.update_distance(),
            obstacle=obstacle,
            site=request.site.id if request else None,
            is_final=request is not None and request.access == Access.END,
            is_averaged=self._equalizer.has_averaged,
            lacks_update=watch.is_averaged,
            mesh_step=self._replica.steps,
            has_reset=self._reset_step == key.step,
            jump_step=watch.jump_step,
            wants_buffers=self._wants_buffers,
            expects_save=request is not None and request.expects_save,
            has_other_request=self._is_requesting and request is None,
            updates_by_hand=not watch.has_optimizer,
            deal_report=self.report_deal(),
            undone=[list(each) for each in self.undone_syncs.report()],
            followers=self._equalizer.followers.changed(),
            updated_followers=self._equalizer.followers.updated(),
            wanted_followers=self._wanted_followers,
            wants_final_followers=self._wants_final_followers,
            is_late=self._agent.is_late,
            proposal=self.propose(),
        )
        # A restored backup is not reported as an edit, because `backups` will repair it.
        if not watch.has_undone_average(now):
            vote = vote._replace(edit=watch.edit(now))
        # Swapped weights need no transfer if their checksums are equal. Under FSDP2 every rank
        # sends one, because the swap may show only in another rank's shard.
        if vote.may_be_swapped or vote.has_edited_average or self._equalizer.shards > 1:
            vote = vote._replace(checksum=module_sync.parameter_checksum(watch.parameters))
        return vote

    def _take_part(self, key: Key, request: AverageRequest | None) -> None:
        """Exchanges the votes, acts on them, and records the outcome."""
        step = self._passes.step
        values = self._agent.all_gather(key, self._vote(key, request).encode())
        votes = {rank: Vote.decode(each) for rank, each in values.items()}
        self._newest_vote_keys = {k: x for k, x in self._newest_vote_keys.items() if k >= step}
        self._newest_vote_keys[key.step] = key
        self._note_requesters(votes)
        self.on_deal_reports([each.deal_report for each in votes.values()])
        obstacle = RANKS_HAVE_GONE_ON
        if self._agent.rank in votes:  # otherwise the others have voted without this rank
            # A vote `is_final` if its rank leaves the run afterwards.
            goes_on = not any(each.is_final for each in votes.values())
            next_step = max(each.step for each in votes.values()) + 1 if goes_on else None
            self.on_proposals({rank: each.proposal for rank, each in votes.items()}, next_step)
            self._judge_syncs(votes)
            obstacle = self._act_on(key, votes, request)
        # All ranks gather a sharded model at a hint, but only one saves it. The others learn of
        # that save here, so that they keep requesting an average at this site.
        if request is not None and request.access == Access.HINT:
            saving_sites = {each.site for each in votes.values() if each.expects_save}
            if request.site.id in saving_sites:
                self._patterns.on_expected_save(request.site.frames)
        if key.step == step:  # a vote for another step says nothing about this rank's own request
            self._note_outcome(step, votes, request, obstacle)

    def _judge_syncs(self, votes: dict[int, Vote]) -> None:
        reports = {k: list(map(undone_syncs.Undone._make, x.undone)) for k, x in votes.items()}
        shards = by_shard(reports, self._equalizer.shards)
        is_certain = any(undone_syncs.keep_machines_apart(each.values()) for each in shards)
        if is_certain and self.refusal_step is None:
            self.refusal_step = max(each.step for each in votes.values()) + 1

    def _note_outcome(
        self, step: int, votes: dict[int, Vote], request: AverageRequest | None, obstacle: str
    ) -> None:
        """Keeps what a vote at this rank's own step means for its further requests."""
        # Only the requesters have a `site`.
        requesters_are_ending = [x.is_final for x in votes.values() if x.site is not None]
        has_laggard = any(x.step < step and x.has_other_request for x in votes.values())
        self._outcome = _Outcome(
            obstacle,
            has_other_requester=not all(requesters_are_ending),
            is_premature=has_laggard and not any(requesters_are_ending),
            have_all_swapped=all(each.may_be_swapped for each in votes.values()),
        )
        if any(requesters_are_ending) and not obstacle:
            self._final_average_step = step
        if obstacle not in ("", _POSTPONED) and request and request.access != Access.HINT:
            requesters_at_site = self._requesters.get((step, request.site.id), set())
            if requesters_at_site.issuperset(votes):
                self._all_refused_step = step

    def _note_requesters(self, votes: dict[int, Vote]) -> None:
        """Remembers who has requested at which line, because the ranks may come one by one."""
        self._requesters = {k: x for k, x in self._requesters.items() if k[0] >= self._passes.step}
        for rank, vote in votes.items():
            if vote.site is not None and not vote.is_final:
                self._requesters.setdefault((vote.step, vote.site), set()).add(rank)

    def _act_on(self, key: Key, votes: dict[int, Vote], request: AverageRequest | None) -> str:
        """Averages unless the votes show an obstacle. Returns that obstacle, or ""."""
        self._awaits_followers = bool(awaited_followers(votes))
        # The keys of a vote suffice for one average, so all other requests must be repeated.
        if due := due_followers(votes):
            self._equalizer.average_followers(due, key, votes)
            return _POSTPONED
        if all(each.site is None for each in votes.values()):  # nobody has requested an average
            # After a reset on all ranks they average anyway. Otherwise a background sync might
            # combine one machine's reset with an older update of another.
            if all(each.has_reset and not each.obstacle for each in votes.values()):
                self._average_live_weights(key, votes)
            elif any(each.wants_buffers for each in votes.values()):
                self._equalizer.broadcast_buffers(key)
            return RANKS_HAVE_GONE_ON
        if has_request_from_before_a_jump(votes):
            return _POSTPONED
        step_has_had_average = all(each.is_averaged for each in votes.values())
        ranks_have_left_since = len(votes) < self._equalizer.averaged_ranks
        if step_has_had_average and ranks_have_left_since:
            return RANKS_HAVE_GONE_ON
        # These compare the ranks' edits, and object if only some ranks have swapped weights in.
        at = votes, key.step, key.attempt
        if self._replica.is_sharded:
            obstacle = find_obstacle_of_shards(*at, self._agent.local_world_size)
        else:
            obstacle = find_obstacle(*at, self._agent.layout.first_rank_beside)
        if obstacle:
            return obstacle
        began = time.monotonic()
        of_all = functools.partial(all_with_one_shard, votes, key.step, self._equalizer.shards)
        is_swapped = of_all(lambda each: each.may_be_swapped)
        # An edit of this step's average may be temporary, too. The Mesh must keep that average,
        # which repairs a backup from before it. An edit by only some ranks is their own, as in DDP,
        # unless it is a part of the training.
        if not is_swapped and is_for_edited_average(votes):
            is_training = are_usual_edits_of_average(votes, key.step)
            if not is_training and not of_all(lambda each: each.has_edited_average):
                return RANKS_HAVE_GONE_ON
            is_swapped = True
        if is_swapped:
            is_equal = self._equalizer.average_swapped_weights(key, votes)
        else:
            is_equal = self._average_live_weights(key, votes)
        if request is not None:
            # Tells the user if the averages at this site take much time.
            place = f"{AVERAGE} at {request.site}"
            self._reports.on_wait(place, time.monotonic() - began, self._reports.waited[place])
        return "" if is_equal else STILL_DIFFERENT

    def _average_live_weights(self, key: Key, votes: dict[int, Vote]) -> bool:
        is_equal = self._equalizer.average_live_weights(key, votes)
        self._reset_step = -1
        # If rank 0 is lost, nobody would save the final model, so the lowest present rank does.
        if self._replica.config.is_at_last_step(self._passes):
            self._rescue.stand_in_for_rank_0()
        return is_equal
