"""TrainingRun: decides where in an unchanged script's steps the background syncs take place.

Under `weightmesh run --ddp` a sync with the other machines changes the weights. That is safe only
while the model holds its *live* weights, and not a temporary change by the script, whose reversal
would undo the sync. Such a moment is a *sync point*:

- Usually it is the first forward pass of a step.
- There is none while the weights are *perturbed*: changed between a backward pass and its update,
  as by SAM.
- It moves behind the optimizer's update for scripts that restore their weights just before that.

At a sync point a machine also passes the *step barrier*. There it waits if it is too far ahead, and
serves requests for checkpoints and for *averages*, the blocking syncs that make all machines equal.

A *run* is the lifetime of one `replica`, the object that does the syncs. In each of its steps the
hooks in PyTorch call `on_step_start`, `after_backward`, `before_update` and `after_update`. These
rely on the following objects:

- `watch` detects *edits*, the script's changes of the weights outside its optimizers. A *jump* is a
  large edit that stays, such as a reset. `watch.is_averaged` says that no update has followed the
  last average.
- `averager.backups.redo_average` writes the last average back if the script has since restored
  older weights. It repairs only one local rank, which must then broadcast to the others.
- `agent` is the connection to the process that replaces torchrun on this machine.
- `loop` is the script's training loop. It `is_framework` under transformers or Lightning.
"""

from __future__ import annotations

import math
from typing import Callable

from ..averaging.averaging import Averager
from ..averaging.followers import Followers
from ..averaging.replica import Replica
from ..averaging.rescue import Rescue
from ..base.daemon_client import Op
from ..base.errors import refuse
from ..base.reports import Reports
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Collectives
from ..files.script_files import ScriptFiles
from ..script.loops import Loop
from ..script.models import Models
from .dealing import Dealing
from .ending import Ending


class TrainingRun:
    """One rank's part in a run. It lives as long as `replica`, the Mesh that does the syncs.

    Call its methods within Passes.internal, which turns the hooks off.
    """

    def __init__(
        self,
        agent: AgentClient,
        collectives: Collectives,
        models: Models,
        followers: Followers,
        loop: Loop,
        replica: Replica,
        reports: Reports,
        rescue: Rescue,
        files: ScriptFiles,
        dealing: Dealing,
        leave: Callable[[], None],
    ) -> None:
        self._agent, self._passes = agent, agent.passes
        self._models, self._loop, self._reports, self._rescue = models, loop, reports, rescue
        self.replica = replica
        self.averager = Averager(agent, models, followers, replica, reports, rescue)
        self.ending = Ending(agent, collectives, loop, replica, self.averager, rescue, files, leave)
        self._dealing, voter = dealing, self.averager.voter
        voter.report_deal, voter.on_deal_reports = dealing.report, dealing.on_reports
        dealing.settle = self._settle
        self.watch = self.averager.watch
        self.trained = [each for each in models.trained() if each.numel()]
        self.trained_ids = set(map(id, self.trained))
        self._followers = followers
        followers.on_new_run()
        # Some local rank restores its weights just before each update, so the sync point is in
        # `after_update`. Each `on_step_start` sets it alike on all ranks of the machine.
        self._syncs_after_updates = False
        self._synced_step = -1  # keeps a step with several optimizers from syncing twice
        # `before_update` has redone an average, which `after_update` has yet to broadcast.
        self._must_broadcast_repair = False
        self._wrappers_with_common_buffers: set[int] = set()  # ids; see `after_backward`
        self._undone_syncs = voter.undone_syncs
        self._edits_at_last_sync = 0

    def on_step_start(self) -> bool:
        """Call it at the first forward pass of a step. It syncs if this is a sync point.

        Returns False if this rank alone calls the model, so that no step begins.
        """
        self.refuse_undone_syncs(self._passes.step)
        self._followers.on_step_start()
        watch = self.watch
        # Examines the edit that the weights had when the last update began.
        watch.check_last_update()
        now = watch.sample()
        # A backup from before the last average would undo that average, so it is applied again.
        has_restored = self.averager.backups.redo_average(now)
        now = watch.sample() if has_restored else now
        # The local ranks must take the same branches below, because those contain collectives.
        flags = self._any_local_rank(
            watch.is_perturbed(now),
            watch.restores_before_updates,
            has_restored,
            self._rescue.wants_shards,
        )
        if not flags:  # the other local ranks do not make this forward pass
            return False
        is_perturbed, self._syncs_after_updates, has_restored, wants_shards = flags
        # Under FSDP2 a rescue file needs the shards of all local ranks.
        if wants_shards:
            self._rescue.offer_shards()
        if has_restored:
            self.replica.broadcast_within_machine(watch.parameters)
        if watch.is_averaged and self._agent.local_world_size > 1:
            now = watch.sample()  # the broadcast or an average may have changed the weights
        # `may_defer_sync` turns false after too many steps without an update that the hooks saw.
        syncs_later = is_perturbed or (self._syncs_after_updates and watch.may_defer_sync())
        if syncs_later:
            watch.on_deferred_step(now)
            # A framework can save, and give its position to a joining machine, only at the start of
            # a step. So it passes the barrier here, although its sync comes later.
            if self._loop.is_framework and not is_perturbed:
                return self._pass_step_barrier()
            return True
        has_jumped = watch.on_sync_point(now)
        if has_jumped:
            # Makes the machines meet at this step. The reset may have changed the buffers, too.
            self.averager.on_jump()
            self._wrappers_with_common_buffers.clear()
        if not self._pass_step_barrier():
            return False
        self._sync()
        return True

    def have_common_buffers(self, wrappers: set[int]) -> bool:
        """Whether `after_backward` has nothing to do for the wrappers with these ids."""
        return wrappers <= self._wrappers_with_common_buffers

    def after_backward(self, synced: set[int]) -> None:
        """Copies rank 0's buffers to all machines after a model's first backward pass.

        A new or reset model may fill its buffers from the first batch, and DDP would give all ranks
        those of rank 0. `synced` has the ids of the wrappers that have just averaged gradients.
        """
        if new := synced - self._wrappers_with_common_buffers:
            self._wrappers_with_common_buffers |= new
            if self._models.broadcast_buffers(only=new):
                self.averager.voter.broadcast_buffers()

    def before_update(self) -> None:
        """If the script restores its weights here, it may have undone an average. Repairs that."""
        # Such a script had not yet restored its weights when `on_step_start` looked for a backup.
        if self._syncs_after_updates and self.watch.is_averaged:
            self._must_broadcast_repair |= self.averager.backups.redo_average(self.watch.sample())
        self.watch.before_update()

    def after_update(self) -> None:
        """Syncs here, if the script restores its weights just before each update."""
        self.watch.after_update()
        self.averager.backups.free()
        # The next backward pass sets this flag again.
        self._passes.awaits_update = False
        is_due = self._syncs_after_updates and self._synced_step != self._passes.step
        # In a GAN, another model's forward pass may still need the present weights.
        if not is_due or self._passes.has_open_graph():
            return
        flags = self._any_local_rank(self._must_broadcast_repair)
        if not flags:  # the other local ranks do not come
            return
        (must_broadcast,) = flags
        if must_broadcast:
            self.replica.broadcast_within_machine(self.watch.parameters)
            # The broadcast is not an edit by the script.
            self.watch.after_sync()
        self._must_broadcast_repair = False
        self.watch.check_last_update()
        has_jumped = self.watch.on_sync_point(self.watch.sample())
        if has_jumped:
            self.averager.on_jump()
            self.averager.voter.broadcast_buffers()
        # A framework has passed the barrier at the start of this step.
        if self._loop.is_framework or self._pass_step_barrier(is_within_step=True):
            self._sync()

    def refuse_undone_syncs(self, step: float = math.inf) -> None:
        """Stops the script if the ranks have agreed to do so by `step`, or else at all."""
        if (due := self.averager.voter.refusal_step) is not None and due <= step:
            refuse(
                "it overwrites weights in each step, as from master copies, which undoes every "
                "sync of them",
                "Update the model's own parameters in place, and use torch.autocast",
            )

    def _settle(self, on_average: Callable[[], None]) -> None:
        """Averages, and then lets a vote find the machines whose training the average may lack."""
        self._rescue.outdate_final_model()
        self.averager.average()
        if self.averager.has_averaged:
            on_average()
        self.averager.voter.hold_vote()

    def _any_local_rank(self, *flags: bool) -> list[bool]:
        """Whether each flag holds on any rank of this machine; empty if the others do not come."""
        if self._agent.local_world_size == 1:
            return list(flags)
        reply = self._agent.request(Op.LOCAL_STEP, value=bytes(flags))
        return list(map(any, zip(*self._agent.values_by_rank(reply).values())))

    def _pass_step_barrier(self, is_within_step: bool = False) -> bool:
        """Handles requests to save or stop, and waits while this machine is too far ahead.

        `is_within_step` says that the script has yet to run the code behind this step's update.
        Returns False if the other local ranks do not come.
        """
        agent = self._agent
        # A machine that has joined late is a full member from its first barrier on.
        agent.is_joining = False
        self.ending.at_step_barrier()
        # A barrier is interrupted for the averages of all steps that it reports as finished. The
        # present step must not count yet, because the script may be about to swap in the weights
        # that a faster machine already wants to average.
        finished_steps = max(self._passes.step - 1, 0) if is_within_step else self._passes.step
        if self._dealing.is_in_loop and agent.local_rank == 0:
            agent.work = self._dealing.describe_work(self.replica.synced_step())
        barrier = agent.make_request(Op.STEP_BARRIER)._replace(step=finished_steps)
        # The reply names the present machines, unless it is the empty one that ends a deadlock.
        if not agent.complete(barrier).present:
            return False
        # In any other job, a machine is absent only if it has finished early.
        if agent.plan.keeps_going or self._dealing.is_in_loop:
            self._reports.on_absent(agent.absent_ranks(), self._dealing.is_in_loop)
        if self._dealing.wants_vote() or self._undone_syncs.wants_vote():
            self.averager.voter.hold_vote()
        self.replica.report_wait(agent.waited_seconds)
        agent.waited_seconds = 0
        if (loss := self._loop.logged_loss()) is not None:
            self.replica.show_loss(loss)
        return True

    def _sync(self) -> None:
        """Lets the Mesh catch up with the script's step, which may change the weights."""
        self._synced_step = self._passes.step
        watch, before = self.watch, self.watch.baseline
        batches = self._agent.local_world_size * self._dealing.weight
        self.replica.set_samples(batches * self._passes.usual_tokens)
        try:
            self.replica.advance_to(self._passes.step)
        except (RuntimeError, TypeError, ValueError):  # for example, the model has new layers
            self._rescue.save_before_error()
            # The first rank that fails ends the others, so wait until they have saved, too.
            self._agent.request(Op.BEFORE_ERROR)
            raise
        watch.after_sync()
        if self._agent.nnodes > 1:
            # PyTorch's own optimizers add to the weights, so they cannot undo a sync.
            if watch.edits > self._edits_at_last_sync or self._models.has_third_party_optimizer():
                self._undone_syncs.on_step(before)
            self._undone_syncs.on_sync(before, watch.baseline)
            self._edits_at_last_sync = watch.edits
