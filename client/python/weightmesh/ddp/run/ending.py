"""Ending: carries out `weightmesh checkpoint`, `weightmesh stop` and restarts under `--ddp`.

All machines must save, stop or restart at the same step, although they may be some steps apart:

1. Before each step, each rank asks its own Controller for a SavePlan. The plan says whether to
   `write` a checkpoint, and its `sequel` says whether to continue, stop or restart afterwards.
2. A rank whose plan concerns all machines starts a *vote*, an all-gather for which the others are
   interrupted. Each rank sends its plan as a Proposal, and all pick the same one.
3. If that plan needs a write, all ranks average their weights and write at the first step that none
   of them has reached yet. Otherwise they carry it out at once.

transformers and Lightning (`loop.is_framework`) write their own checkpoint. For any other loop the
Rescue writes the model's state_dict to the *rescue file*. It also does that periodically while rank
0, which usually saves, is lost. `rescue.stands_in()` is true on the rank that writes then. Signals
are left to the script, as under torchrun.

`at_step_barrier` is called before each step. During every vote, also one for an ordinary average,
the Voter calls `_propose` and then `_on_proposals`. `at_run_end` and `close` come when the *run*,
the time during which the machines sync, ends.

`agent` is the connection to the process that replaces torchrun on this machine. `files` observes
the checkpoints that the script writes itself, and `files.last` is the newest.
"""

from __future__ import annotations

import os
from typing import Callable

from ..._base import trainer_events
from ..._base.messages import say
from ..._lifecycle.controller import Controller, Interval
from ..._native import declarations as c
from ..._native.saving import SavePlan
from ..._ranks.ranks import Ranks
from ..._storage.entries import Saved
from ..agent.hub import SIGNAL_MARK
from ..averaging.averaging import Averager
from ..averaging.replica import Replica
from ..averaging.rescue import Rescue
from ..averaging.votes import Proposal
from ..base.daemon_client import Op
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Collectives
from ..collectives.world_ranks import WorldRanks
from ..files.script_files import ScriptFiles
from ..script.loops import Loop

# In seconds. While rank 0 is lost, another rank saves the model this often.
_RESCUE_INTERVAL = Interval(300)
# Just after the script has averaged its weights, the rescue file is renewed sooner. The pause must
# be this many times as long as a write, so that writes take at most a tenth of the time.
_PAUSES_PER_WRITE = 10


class Ending:
    """It lives as long as `replica`. leave() ends the run without a further average."""

    def __init__(
        self,
        agent: AgentClient,
        collectives: Collectives,
        loop: Loop,
        replica: Replica,
        averager: Averager,
        rescue: Rescue,
        files: ScriptFiles,
        leave: Callable[[], None],
    ) -> None:
        self._agent, self._collectives, self._loop = agent, collectives, loop
        self._replica, self._averager, self._rescue = replica, averager, rescue
        self._files, self._leave = files, leave
        # Each rank decides by itself. The Controller logs only as rank 0, so once per machine.
        alone = Ranks()
        alone.rank = agent.local_rank
        self._controller = Controller(alone, replica, _RESCUE_INTERVAL)
        # `close` takes these references back.
        rescue.writes = self._controller.writes
        averager.voter.propose, averager.voter.on_proposals = self._propose, self._on_proposals
        # An empty SavePlan means "nothing to do".
        self._own_plan = SavePlan()  # what `_propose` sends; set only during the vote of `_decide`
        self._agreed_plan = SavePlan()  # the result of a vote, until `at_step_barrier` executes it
        self._agreed_step = 0  # at which the agreed plan is due, counted as Passes.step
        self._signalled_step = -1  # of the last vote in which some machine had got a signal

    def at_step_barrier(self) -> None:
        """Carries out the agreed plan if its step has come. Without one, it asks the Controller."""
        has_saved = self._files.end_step()  # also begins a new list of the script's written files
        if self._files.last is not None and self._agent.rank == 0:
            self._agent.saved_step = self._files.last.step
        if not self._has_agreed_plan():
            self._decide(has_saved)
        elif self._agent.passes.step >= self._agreed_step:
            self._averager.average()
            plan, self._agreed_plan = self._agreed_plan, SavePlan()
            self._carry_out(plan, lambda: self._save(plan))

    def at_run_end(self) -> None:
        """Tells the launcher if the script is ending because some machine got a signal.

        A script may catch SIGTERM and exit with 0 on all machines, which looks like a finished job.
        """
        if self._signalled_step == self._agent.passes.step:
            trainer_events.publish_preemption()

    def close(self) -> None:
        """Waits for a running write. Breaks the reference cycles, to free the memory at once."""
        self._controller.writes.wait()
        self._rescue.writes = None
        del self._averager.voter.propose, self._averager.voter.on_proposals

    def _has_agreed_plan(self) -> bool:
        return any(self._agreed_plan)  # all fields of an empty plan are false

    def _decide(self, has_saved: bool) -> None:
        """Asks the Controller for a plan. Proposes it to all ranks, or starts a rescue write alone.

        `has_saved` says that the script has written a checkpoint of its own in the last step.
        """
        agent, controller, writes = self._agent, self._controller, self._controller.writes
        # A script's own loop resumes only from its own checkpoints, which need rank 0's machine.
        script_saves = not self._loop.is_framework and agent.present_nodes[0] == 0
        # A rescue write is due before its interval is over if it is the first one, or if this step
        # has had an average and the last write was long enough ago.
        is_cheap = self._averager.has_averaged and writes.age() > _PAUSES_PER_WRITE * writes.seconds
        rescues_early = self._rescue.stands_in() and (is_cheap or not self._rescue.has_stood_in)
        plan = controller.decide(
            c.Boundary.AFTER_STEP,
            # The operator's stop may be one that waits for the script's next checkpoint.
            at_next_save=self._replica.stops_at_next_save,
            is_outdated=rescues_early,
            script_saves=script_saves,
            script_has_saved=script_saves and has_saved and agent.rank == 0,
            # A restart would take in the machines that wait. One rank proposes it.
            may_restart=agent.may_restart and agent.is_lowest,
        )
        # An exit, a restart or an operator's checkpoint concerns all machines. A periodic rescue
        # write concerns only this one, and under FSDP2 waits until the local ranks' shards are in.
        operator_wants_checkpoint = controller.events.checkpoint and not controller.events.stop
        ends_script = bool(plan.sequel)  # a stop or a restart
        if ends_script or (plan.write and operator_wants_checkpoint):
            self._own_plan = plan._replace(averages=bool(plan.write))
            self._averager.voter.hold_vote()  # calls `_propose` and `_on_proposals`
            self._own_plan = SavePlan()
        elif plan.write and self._rescue.stands_in() and self._rescue.request_shards():
            controller.write(plan, *self._rescue.prepare_in_background())

    def _propose(self) -> Proposal:
        """This rank's part of a vote: its plan, and the script's last checkpoint on this rank."""
        plan, last = self._own_plan, self._files.last
        return Proposal(
            plan.sequel,
            plan.write,
            saved_step=last.step if last else 0,
            saved_names=self._files.last_names(),
            saved_path=self._files.last_path() if plan.sequel else "",
            # The agent creates this file when it gets a signal.
            has_signal=os.path.exists(os.path.join(self._agent.folder, SIGNAL_MARK)),
        )

    def _on_proposals(self, proposals: dict[int, Proposal], next_step: int | None) -> None:
        """Picks the common plan from the proposals, which are by rank.

        `next_step` is the first step that no rank has reached, or None if the script is ending
        anyway.
        """
        if any(each.has_signal for each in proposals.values()):
            self._signalled_step = self._agent.passes.step
        rank_0_has_saved = 0 in proposals and proposals[0].saved_step != 0
        if rank_0_has_saved:
            self._follow_saves(proposals)
        # A stop takes precedence over a restart, and both over a plain checkpoint.
        chosen = max(
            proposals.values(), key=lambda x: (x.sequel == c.Sequel.STOP, x.sequel, x.write)
        )
        plan = SavePlan(
            averages=bool(chosen.write), write=c.Write(chosen.write), sequel=c.Sequel(chosen.sequel)
        )
        if next_step is None or self._has_agreed_plan():  # an earlier plan is carried out first
            return
        if plan.write:
            self._agreed_plan, self._agreed_step = plan, next_step
        elif plan.sequel:
            # The script's own checkpoint serves as the result.
            self._carry_out(plan, lambda: Saved(chosen.saved_step, chosen.saved_path))

    def _follow_saves(self, proposals: dict[int, Proposal]) -> None:
        """Notes rank 0's last save. Turns restarts off if each rank saves under its own name.

        A machine that was absent would then have no file of its own to restart from. That does not
        concern a job that neither keeps going nor grows.
        """
        agent, first = self._agent, proposals[0]
        agent.saved_step = first.saved_step
        names = [x.saved_names for x in proposals.values() if x.saved_step == first.saved_step]
        has_own_names = any(each and set(first.saved_names).isdisjoint(each) for each in names)
        trains_without_some = agent.plan.keeps_going or agent.plan.nnodes_min > 0
        if agent.is_restartable and has_own_names and trains_without_some:
            # This tells the daemon to turn a returning machine away.
            agent.begin_training(b"", is_restartable=False)

    def _framework_saves(self) -> bool:
        """Whether transformers or Lightning can write the checkpoint.

        They gather shards on rank 0, for which no other rank can stand in.
        """
        lacks_writer = self._replica.is_sharded and 0 not in self._agent.present_nodes
        return self._loop.is_framework and not lacks_writer

    def _save(self, plan: SavePlan) -> Saved:
        """Writes the framework's checkpoint, or else the plain state_dict."""
        ranks = WorldRanks(self._agent, self._collectives)
        if self._framework_saves():
            writers = ranks
            # Each machine has all that a checkpoint holds, so a restart need not wait for a copy.
            if plan.sequel == c.Sequel.RESTART and self._replica.config.is_joinable:
                writers = ranks.lead_each_disk(self._loop.checkpoint_folder())
            path = self._loop.save(writers, is_last=plan.write == c.Write.LAST_WRITE)
            return ranks.on_first(lambda: Saved.at(self._loop.step(), path))
        # Under FSDP2 the other local ranks hand their shards to the writer.
        self._rescue.help_writer()
        saved = ranks.on_first(self._rescue.write)
        # The script cannot resume from the rescue file, so report its own last checkpoint.
        self._replica.report_resume_step(self._agent.saved_step)
        return saved

    def _carry_out(self, plan: SavePlan, save: Callable[[], Saved]) -> None:
        """Calls save() if the plan has a write. Then it returns, exits or restarts the script."""
        self._controller.write(plan, lambda _: save())
        self._files.end_step()  # so that the next step does not take this write for the script's
        # `conclude` raises SystemExit for a stop, and returns True for a restart.
        if self._controller.conclude(plan.sequel, lambda _: self._announce(plan), self._release):
            self._release()
            self._files.restart()

    def _release(self) -> None:
        """Leaves the run, and waits until the other local ranks have done so."""
        self._leave()
        self._agent.request(Op.LOCAL_BARRIER)  # the agent ends all ranks when the first has ended

    def _announce(self, plan: SavePlan) -> None:
        """Says at which step the job ends, and from where it will resume."""
        step, path = self._controller.writes.saved or Saved(0, "")
        text = f"the job stops after step {step}"
        if plan.sequel == c.Sequel.RESTART:
            text = f"the machines have changed, so the script restarts after step {step}"
        if self._framework_saves() or not plan.write:
            text += f". Its checkpoint is {path}"
        elif (resumed := self._agent.saved_step) < step:
            text += f". {path} has those weights, as a state_dict. The script resumes by its own "
            text += (
                f"means, and repeats steps {resumed + 1} to {step}"
                if 0 in self._agent.present_nodes
                else "means, from rank 0's last checkpoint"
            )
        if self._agent.is_lowest or plan.sequel == c.Sequel.RESTART:
            say(text)
