"""Dealing: lets the machines of a `weightmesh run --ddp` job share the work of a Trainer.

A step owns the micro-batches that torchrun's ranks would read in it. They are *dealt* to the
present machines as passes of gradient accumulation, so that a lost machine's data is still read,
and a fast machine does more. The world size, the steps and the batch size stay the script's.

The library's Dealer decides (src/dealing). This class carries its reports in the *votes*, the
all-gathers that any rank may call (voter.py), and fetches the batches. The framework's side is in
deal_transformers.py and deal_lightning.py, which call, in this order:

1. `claim_all_ranks` when the script makes its Trainer.
2. `offer` before the first step. The job deals only if all machines can load the same batches.
3. `take` for each step, and `batch` for each of its passes, which run within `in_pass`.
4. `make_ups` after each update. After the last, it yields the work that lost machines have left.
5. `finish` when the training loop has ended.

`agent` is this rank's connection to the process that replaces torchrun on its machine. A *late*
machine starts while the others train, and gets their `snapshot`.
"""

from __future__ import annotations

import base64
import contextlib
import itertools
import os
from pathlib import Path
from typing import Any, Callable, NamedTuple
from collections.abc import Iterator, Sequence

from ..._base.folder import write_json
from ..._native.dealer import Dealer, JobShape, Share
from ..agent.hub import UNDEALT_MARK
from ..base.daemon_client import Op, Work
from ..base.errors import refuse
from ..collectives.agent_client import AgentClient
from ..collectives.collectives import Collectives
from ..files.script_files import ScriptFiles
from .batch_source import Batch, BatchSource

# The key under which a checkpoint's record keeps the batches that are still to be read.
LEDGER = "ledger"
_LOOK_AHEAD_STEPS = 64  # how far the workers prefetch at most


class Offer(NamedTuple):
    """What a framework knows of its training loop."""

    source: BatchSource
    passes: int
    epoch_batches: int
    step: int  # the first one that it takes
    steps: int  # 0: unknown
    # The script's own loader yields other batches than torchrun's ranks until this epoch.
    first_aligned_epoch: int = 0


class Turn(NamedTuple):
    """One rank's work in one step."""

    batches: list[int]
    own: dict[int, int]  # the passes whose batch the script's loader yields, each with its index
    weight: float  # its passes, divided by the mean of all present ranks
    is_plain: bool  # every rank of the job does what it would under torchrun

    def passes_of(self, slot: int, slots: int) -> range:
        """The passes to make in the framework's pass `slot`. Its last one takes all the rest."""
        last = len(self.batches) - 1
        return range(min(slot, last), last + 1 if slot == slots - 1 else min(slot + 1, last))


class Dealing:
    """One rank's part. Only a script's first training loop is dealt."""

    def __init__(self, agent: AgentClient, collectives: Collectives, files: ScriptFiles) -> None:
        self._agent, self._collectives, self._files = agent, collectives, files
        self._dealer: Dealer | None = None
        self._offer: Offer | None = None  # set from `offer` to `finish` if the job deals
        self._fingerprint = ""  # of the data; empty before the first offer
        self._missed_votes: list[bytes] = []  # those before a late machine had its dealer
        self._step, self._is_plain, self._is_in_pass = 0, True, False
        self.weight = 1.0  # as in the present Turn
        # Set during the training. It averages, calls its argument if that has worked, and votes.
        self.settle: Callable[[Callable[[], None]], None] | None = None
        collectives.before_script_call = self._on_collective

    @property
    def is_active(self) -> bool:
        return self._dealer is not None

    @property
    def is_in_loop(self) -> bool:
        return self._offer is not None

    # --- the start ---

    def claim_all_ranks(self) -> None:
        """Restarts an elastic job in a world of its maximum size, which a Trainer cannot change."""
        if self._agent.may_deal and not self._agent.run_count:
            self._agent.restart_before_training(deals=True)

    def offer(self, make: Callable[[], Offer | str]) -> None:
        """All ranks call it before their first step. make() may return an obstacle instead."""
        agent = self._agent
        is_first_loop = not agent.run_count and not self._fingerprint
        has_joined = agent.is_joining and self.is_active
        if not (has_joined or (is_first_loop and agent.may_deal and not agent.is_joining)):
            return
        with agent.passes.internal():
            offer = make()
            own = offer if isinstance(offer, str) else self._describe(offer)
            if has_joined and own != self._fingerprint:
                refuse(
                    "this machine has other training data or settings than the job",
                    "Give all machines the same dataset, arguments and seed",
                )
            if not has_joined:
                self._fingerprint = own
                self._found(offer)
        self._offer = offer if self.is_active and isinstance(offer, Offer) else None

    @staticmethod
    def _describe(offer: Offer) -> str:
        return f"{offer.passes} {offer.epoch_batches} {offer.steps} {offer.source.fingerprint()}"

    def _found(self, offer: Offer | str) -> None:
        agent = self._agent
        values = self._collectives.gather_present("the deal", self._fingerprint.encode())
        if isinstance(offer, str):
            return self._note_obstacle(offer)
        if len(set(map(bytes, values.values()))) > 1:
            return self._note_obstacle("its ranks have different datasets, or shuffle differently")
        shape = JobShape(offer.passes, offer.epoch_batches, offer.steps, agent.layout.sizes)
        kept = (self._files.resumed_course or {}).get(LEDGER) if offer.step else None
        ledgers = self._collectives.gather_from_nodes("the deal", kept)
        # The numbers of the batches mean nothing with another world size or epoch.
        size, *ledger = ledgers[min(ledgers)] or [None]
        if size != [agent.world_size, offer.epoch_batches]:
            ledger = []
        self._dealer = Dealer.found(shape, agent.node_rank, offer.step, ledgers, ledger)
        agent.may_lack_ranks = True

    def _note_obstacle(self, obstacle: str) -> None:
        """Leaves it for the agent, which names it if a machine is missed."""
        write_json(Path(self._agent.folder, UNDEALT_MARK), obstacle, os.getpid())

    def snapshot(self) -> list[Any] | None:
        """What a late machine needs, as JSON."""
        if self._dealer is None:
            return None
        state = base64.b64encode(self._dealer.state()).decode()
        return [self._dealer.shape, state, self._fingerprint, self._collectives.members]

    def join(self, snapshot: list[Any] | None, step: int) -> None:
        if snapshot is not None:
            shape, state, self._fingerprint, self._collectives.members = snapshot
            node_rank = self._agent.node_rank
            self._dealer = Dealer.join(JobShape(*shape), node_rank, step, base64.b64decode(state))
            for reports in self._missed_votes:
                self._apply(reports)

    # --- a step ---

    def take(self, step: int, epoch: int) -> Turn | None:
        """Returns this rank's work, or None if the job does not deal."""
        if self._dealer is None or self._offer is None:
            return None
        shape = self._dealer.shape
        if 0 < shape.steps <= step:
            self.give_up("it trains for more steps than it has announced")
            return None
        share = self._dealer.share(step, True, self._agent.passes.busy_seconds())
        self._step, self._is_plain, self.weight = step, share.is_plain, share.weight
        if epoch != step // shape.epoch_steps:
            self.give_up("it has ended an epoch early")
            return None
        return self._turn(share, step)

    def make_ups(self) -> Iterator[Turn]:
        """Yields a further turn as long as the final model lacks the work of a lost machine.

        The caller makes its passes and an update, and does not count that as a step.
        """
        while (dealer := self._dealer) and self.settle and 0 < dealer.shape.steps <= self._step + 1:
            with self._agent.passes.internal():
                self.settle(dealer.on_average)
            _, _, unread = dealer.counts()
            if not unread:
                return
            self._step, self._is_plain = self._step + 1, False
            self._agent.passes.prolong_step()
            share = dealer.share(self._step, True, self._agent.passes.busy_seconds())
            yield self._turn(share, self._step)

    def _turn(self, share: Share, step: int) -> Turn:
        assert self._dealer is not None and self._offer is not None
        agent, shape = self._agent, self._dealer.shape
        batches = share.hand[agent.local_rank :: agent.local_world_size]
        epoch, steps = divmod(step, shape.epoch_steps)
        if epoch < self._offer.first_aligned_epoch or 0 < shape.steps <= step:
            return Turn(batches, {}, share.weight, is_plain=False)
        first = epoch * shape.epoch_batches + steps * shape.passes
        count = min(shape.passes, shape.epoch_batches - steps * shape.passes)
        loaded = {(first + k) * agent.world_size + agent.rank: k for k in range(count)}
        own = {k: loaded.pop(each) for k, each in enumerate(batches) if each in loaded}
        return Turn(batches, own, share.weight, share.is_plain)

    def batch(self, turn: Turn, index: int) -> Batch:
        """Loads the batch of a pass that is not in `turn.own`. Call it in the passes' order."""
        assert self._dealer is not None and self._offer is not None
        dealer, step = self._dealer, self._step
        end = min(step + _LOOK_AHEAD_STEPS, dealer.shape.steps or step + _LOOK_AHEAD_STEPS)
        later = (self._turn(dealer.share(k, takes=False), k) for k in range(step + 1, end))
        coming = itertools.chain(
            _foreign_batches(turn, index),
            itertools.chain.from_iterable(map(_foreign_batches, later)),
        )
        return self._offer.source.load(coming, dealer.shape.epoch_batches, self._agent.world_size)

    @contextlib.contextmanager
    def in_pass(self, is_in_pass: bool = True) -> Iterator[None]:
        """Surrounds the script's code that some machines may run more often than others."""
        before, self._is_in_pass = self._is_in_pass, is_in_pass
        try:
            yield
        finally:
            self._is_in_pass = before

    @property
    def has_unequal_passes(self) -> bool:
        """Whether the machines may differ in their passes of this step."""
        return self.is_in_loop and not self._is_plain

    def describe_work(self, synced_step: int) -> Work:
        """What the daemon must know before this step."""
        if self._dealer is None or self._offer is None:
            return self._agent.work
        samples = [self._offer.source.batch_size * each for each in self._dealer.counts()]
        return Work(self._step + 1, synced_step, *samples)

    def wants_vote(self) -> bool:
        if self._dealer is None or self._offer is None:
            return False
        return self._dealer.look(self._agent.machines)

    def finish(self) -> None:
        if self._offer is not None:
            self._offer.source.close()
        self._offer, self.weight = None, 1.0

    def forget(self) -> None:
        self.finish()
        self._dealer, self._agent.may_lack_ranks = None, False

    # --- votes and checkpoints ---

    def report(self) -> str:
        """This rank's part of any vote."""
        if self._dealer is None:
            return ""
        self._dealer.look(self._agent.machines)
        return base64.b64encode(self._dealer.report()).decode()

    def on_reports(self, reports: Sequence[str]) -> None:
        joined = b"".join(map(base64.b64decode, reports))
        if self._dealer is not None:
            self._apply(joined)
            self._agent.work = self.describe_work(self._agent.work.synced_step)
        elif self._agent.is_joining:
            self._missed_votes.append(joined)

    def _apply(self, reports: bytes) -> None:
        if self._dealer is not None and not self._dealer.apply(reports):
            self._files.restart()  # the others have dealt on without this machine

    def ledger(self, step: int) -> dict[str, Any]:
        """The entry for the record of a checkpoint of that step."""
        if self._dealer is None:
            return {}
        self._dealer.look(self._agent.machines)
        size = [self._agent.world_size, self._dealer.shape.epoch_batches]
        if step == self._dealer.shape.steps:  # this includes the make-up steps
            step = max(step, self._step + 1)
        return {LEDGER: [size, *self._dealer.ledger(step)]}

    # --- scripts that turn out to need every rank ---

    def _on_collective(self, place: str, needs_all_ranks: bool) -> None:
        """The script itself is about to call a collective across machines."""
        if self.is_in_loop and (self._is_in_pass or (needs_all_ranks and self._may_give_up())):
            self.give_up(f"it calls {place} while it trains")

    def _may_give_up(self) -> bool:
        return self._is_plain or not self._agent.passes.step

    def give_up(self, obstacle: str) -> None:
        """From now on the job needs all its machines, like that of any other script."""
        agent = self._agent
        if not self._may_give_up():
            refuse(
                f"{obstacle}, although its ranks now make different numbers of passes",
                "With --exact-collectives each rank keeps its own batches",
            )
        self._note_obstacle(obstacle)
        self.forget()
        if agent.run_count:
            agent.begin_training(b"", agent.plan.restarts, needs_all=True)
            agent.request(Op.LOCAL_BARRIER)  # the agent restarts the ranks here if some are absent


def _foreign_batches(turn: Turn, first: int = 0) -> list[int]:
    """The batches from that pass on which the script's loader does not yield."""
    return [x for k, x in enumerate(turn.batches) if k >= first and k not in turn.own]
