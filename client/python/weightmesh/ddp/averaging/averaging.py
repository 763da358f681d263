"""Averager: decides which of a script's accesses to its weights need an average of all ranks.

Under `weightmesh run --ddp` the machines have different weights between their background syncs. An
evaluation, a save or the end of the script must see one common model. But an average stalls the
training, so this module avoids needless ones. The Voter agrees on the rest with the other ranks,
and the Equalizer carries them out. An *obstacle* is a reason against an average, as text for the
user.

- A *hint* is an access that may not need an average, such as `state_dict()`.
- An *edit* is a change of the weights outside the optimizer. Its `share` of changed elements is 0
  if there is none. `watch` detects edits from samples of the weights, and counts the `updates`.
- Weights are *swapped* if the script has put others in for a moment, such as an EMA. They are
  *perturbed* if they are edited between a backward pass and its update, as by SAM.
"""

from __future__ import annotations

from typing import NamedTuple

from ..base.call_site import CallSite
from ..base.reports import Reports, missed_average
from ..collectives.agent_client import AgentClient
from ..script.access_patterns import Access, AccessPatterns
from ..script.models import Models
from .equalizer import Equalizer
from .followers import Follower, Followers
from .replica import Replica
from .rescue import Rescue
from .voter import RANKS_HAVE_GONE_ON, AverageRequest, Voter
from .weight_sample import WeightSample

_OTHER_THREAD = "it runs on another thread. Give that thread a copy of the state_dict"
_OLD_BACKUP = "this rank alone has restored a backup. Take the backup after model.eval()"
# A follower that a line runs at least so often is a teacher or a target network of the training.
_TEACHER_UPDATES = 4


class _DoubtfulSave(NamedTuple):
    """A save that has got no average, because all ranks seemed to have swapped their weights.

    It was no swap if the average of those weights becomes the result of the run.
    """

    message: str
    saved: str | None  # the digest of the weights
    averaged: str | None = ""  # that of their average, once one has changed them


class Averager:
    """One rank's part in all averages of a run. It lives as long as `replica`, the Mesh.

    Call its methods within Passes.internal, which turns the hooks off.
    """

    def __init__(
        self,
        agent: AgentClient,
        models: Models,
        followers: Followers,
        replica: Replica,
        reports: Reports,
        rescue: Rescue,
    ) -> None:
        self._agent, self._replica, self._reports = agent, replica, reports
        self._passes = agent.passes  # counts the script's steps
        self._equalizer = Equalizer(agent, models, followers, replica)
        self.watch, self.backups = self._equalizer.watch, self._equalizer.backups
        self._patterns = AccessPatterns()  # recognizes lines that run every few steps
        self._follower_patterns = AccessPatterns(_TEACHER_UPDATES)
        self._examined_steps: dict[str, int] = {}  # by follower: when a request was last considered
        self.voter = Voter(agent, replica, self._equalizer, reports, rescue, self._patterns)
        self._first_step = self._passes.step
        # The obstacle of the last refused request, by its site, step and digest of the weights.
        self._refused: dict[tuple[int, int, str | None], str] = {}
        self._doubtful_save: _DoubtfulSave | None = None  # only if it is the last save

    @property
    def has_averaged(self) -> bool:
        """Whether this step has had an average. The script may have edited the result."""
        return self._equalizer.has_averaged

    def on_access(self, access: Access) -> str:
        """Averages if this access needs it.

        Returns the obstacle if an explicit access gets no average, and otherwise "". A hint is
        ignored if it recurs every few steps, or if the weights are perturbed.
        """
        site, is_hint = CallSite(), access == Access.HINT
        # A line that recurs belongs to the training loop. After the last step it gets its average
        # anyway, because the final model may be read there.
        recurs = is_hint and self._patterns.recurs(site.frames, self.watch.updates)
        if recurs and not self._replica.config.is_at_last_step(self._passes):
            return ""
        now = self.watch.sample()
        if is_hint and self.watch.is_perturbed(now):
            return ""
        request = AverageRequest(access, site, is_hint and self._patterns.expects_save(site.frames))
        obstacle = self._average_if_needed(request, now)
        # The script may have copied the weights for this save at a hint in the same step, so that
        # hint must keep getting its average.
        if access == Access.SAVE:
            self._patterns.on_save(self.watch.updates)
            self._check_save(site, obstacle)
        elif access == Access.END:
            self._check_end(obstacle)
        # If this step has had its average, a single rank may do with those weights what it likes,
        # as under torchrun. Only an obstacle that concerns all ranks is then worth a warning.
        if is_hint or (self.has_averaged and not self.voter.concerns_all(obstacle)):
            return ""
        if obstacle:
            self._report(access, site, obstacle)
        return obstacle

    def on_read(self) -> None:
        """The script reads one parameter, which is a hint unless this step has had its average.

        A restored backup must be repaired even then, because the script may compute new weights
        from it, as in a quantization. Those could no longer be recognized.
        """
        if not self.has_averaged or self.watch.has_undone_average(self.watch.sample()):
            self.on_access(Access.HINT)

    def _has_unrepaired_backup(self) -> bool:
        return self.has_averaged and self.watch.has_old_weights(self.watch.sample())

    def _check_save(self, site: CallSite, obstacle: str) -> None:
        self._doubtful_save = None
        if obstacle and self._has_unrepaired_backup():
            self.on_save_of_own_weights(_OLD_BACKUP)
        elif obstacle and not self.has_averaged and self.voter.have_all_swapped:
            message = missed_average(f"{Access.SAVE.value} at {site}", obstacle)
            self._doubtful_save = _DoubtfulSave(message, self.watch.sample().digest)

    def _check_end(self, obstacle: str) -> None:
        """Notes the saves that lack the other machines' training, now that the result is known."""
        if obstacle and self._has_unrepaired_backup():
            self._reports.missed_final_average = missed_average("a save after the run", _OLD_BACKUP)
        if (save := self._doubtful_save) and save.averaged == self.watch.sample().digest:
            self._reports.missed_by_last_checkpoint = save.message

    def _report(self, access: Access, site: CallSite, obstacle: str) -> None:
        place = f"{access.value} at {site}" if site.frames else access.value
        message = self._reports.on_missed_average(place, obstacle)
        # Weights that this rank has swapped in are the script's own, and ranks that have gone on
        # have nothing to add.
        if obstacle == RANKS_HAVE_GONE_ON or self.voter.has_swapped():
            return
        if access == Access.SAVE:
            self._reports.missed_by_present_save = message
        elif access == Access.END:
            self._reports.missed_final_average = message

    def on_follower_access(self, access: Access, followers: list[Follower]) -> None:
        """Averages these modules, which follow the model, if they have changed."""
        step, updates = self._passes.step, self.watch.updates
        if access == Access.EVALUATION:
            if self.watch.is_within_step():
                return
            recurs = self._follower_patterns.recurs(CallSite().frames, updates)
            # In the first updates a teacher cannot be recognized, and it has hardly moved.
            is_teacher = recurs or updates < _TEACHER_UPDATES
            if is_teacher and not self._replica.config.is_at_last_step(self._passes):
                return
            # An evaluation has many batches.
            followers = [each for each in followers if self._examined_steps.get(each.name) != step]
            self._examined_steps.update({each.name: step for each in followers})
        changed = self._equalizer.followers.changed() if followers else {}
        names = [each.name for each in followers if each.name in changed]
        if names and self._agent.nnodes > 1 and not self.voter.has_had_final_average:
            self.voter.average_followers(names, is_final=access == Access.END)

    def on_background_save(self, holds_live_weights: bool) -> None:
        """Notes a save on another thread, which cannot wait for an average.

        Usually that thread writes a copy, which the main thread has taken at an earlier hint. If it
        writes the live weights instead, the user is warned.
        """
        self._patterns.on_save(since_update=0)
        if holds_live_weights and self._equalizer.averaged_step != self._passes.step:
            self.on_save_of_own_weights(_OTHER_THREAD)

    def on_save_of_own_weights(self, reason: str) -> None:
        place = f"{Access.SAVE.value} at {CallSite()}"
        self._reports.missed_by_present_save = self._reports.on_missed_average(place, reason)

    def average(self) -> None:
        """Averages for this package's own saves and copies."""
        self._average_if_needed(AverageRequest(Access.SAVE, CallSite()), self.watch.sample())

    def on_jump(self) -> None:
        """Call it when the script has reset or rolled back its weights.

        It holds a vote, after which the step barrier waits until all machines have reached this
        step. So the reset cannot reach a machine that has yet to save its model.
        """
        recurs = self._patterns.recurs("a jump", self.watch.updates)
        # Jumps that come every few steps get no average.
        self.voter.hold_vote(has_reset=self._replica.has_replaced_weights() and not recurs)

    def _average_if_needed(self, request: AverageRequest, now: WeightSample) -> str:
        """Requests an average unless the weights are equal already. Returns the obstacle, or ""."""
        if not self.has_averaged:
            return self._request(request, now)
        # The script may have changed the weights since this step's average.
        if self._passes.step == self._first_step or not self.watch.edit(now).share:
            return ""
        # Other local ranks need the repair of a backup too, and get it through another average.
        # That must find the restored weights, because the script may restore them once more.
        is_undone = self.watch.has_undone_average(now)
        repairs_alone = is_undone and self._agent.local_world_size == 1
        obstacle = "" if repairs_alone else self._request(request, now)
        # A backup that the script has edited looks like a swap, and so may meet an obstacle.
        if (repairs_alone or obstacle) and self.watch.has_old_weights(now := self.watch.sample()):
            self.backups.redo_average(now)
        return obstacle

    def _request(self, request: AverageRequest, now: WeightSample) -> str:
        """Asks the other ranks, unless the answer is known. Returns the obstacle, or ""."""
        if self._equalizer.has_averaged_swap(now):
            return ""
        if self.voter.has_had_final_average:
            return RANKS_HAVE_GONE_ON
        situation = request.site.id, self._passes.step, now.digest
        if situation in self._refused:  # such as the next batch of an evaluation
            return self._refused[situation]
        obstacle = self.voter.request_average(request)
        site_id, step, _ = situation
        digest = self.watch.sample().digest
        self._refused = {(site_id, step, digest): obstacle} if obstacle else {}
        if (save := self._doubtful_save) and save.saved == now.digest != digest:
            self._doubtful_save = save._replace(averaged=digest)
        return obstacle
