"""The course of a replica's training: what happens at the entry, in a step and in a consensus."""
from __future__ import annotations

import logging
from time import monotonic

from ._native import library as _library
from ._state.handover import read_blob
from ._native.progress import Progress
from ._rates import Rates
from ._native.replica import Result
from ._native.retry import Setback, Tries
from ._native.transfer import TransferError

_log = logging.getLogger("weightmesh")

_NO_EXCHANGE = Result(True)
# The blob is renewed at most this often. A join takes longer than that.
_SHARE_SECONDS = 0.5
# After two steps the state knows which schedulers count steps. So these are always shared.
_FIRST_SHARES = 3


class Training:
    """Does the work of a Mesh. `local` is its LocalSteps or Streaming, or None.

    `stop` is the end of the trainer's loop over Mesh.until; None: the trainer counts steps itself.
    `in_step` says that the caller is Mesh.step.
    """

    def __init__(self, replica, weights, state, handover, local, symptoms):
        self.progress = Progress()
        self.out_of_reach = 0.0
        self._replica = replica
        self._weights = weights
        self._state = state
        self._handover = handover
        self._local = local
        self._symptoms = symptoms
        self._rates = Rates()
        self._in_lockstep = replica.options.mode in (0, _library.LOCKSTEP)
        self._has_joined = False  # and has heard no step since, so its own may be too low
        self._equal_at = None  # the step at which the run has started with this replica
        self._agreement = None  # the name and the size of the last consensus that succeeded
        self._shares = 0
        self._share_at = 0.0
        options = replica.options
        self._by_touch = bool(options.fragments)
        self._serves = self._by_touch or options.wire not in (0, _library.FP32)
        self._is_replaced = False  # the weights, and no outer buffer knows that yet
        if local or options.wire in (_library.MOD8, _library.MOD4):
            weights.watch_checkpoints()
        if local:
            local.follow(self.progress, replica)

    @property
    def local_steps(self) -> int:
        return self._local.steps if self._local else 1

    def enter(self, step: int) -> None:
        self.progress.step = step
        tries = Tries(Setback.FOUNDER_LOST)
        while True:
            with self._weights.lent():
                self._weights.hide_infinities()
                result = self._replica.enter(self.progress)
            try:
                self._replica.on_all(lambda: self._start(result))
                break
            except TransferError as error:  # a founder was lost
                self._replica.leave()
                if not tries.await_next():
                    raise RuntimeError(f"the founders could not copy their state: {error}") from None
        self._follow(result, in_step=False, stop=None)
        if self._local:
            with self._weights.lent():
                self._local.go_on_from(result, self._state)
        self._share(in_step=False)

    def _start(self, result) -> None:
        if not result.start_id:
            return
        own_step = self.progress.step
        may_differ = bool(self._replica.options.allow_different_init)
        with self._replica.waiting:
            name, replicas = f"{result.start_id:x}", self._replica.replicas()
            self._handover.start(name, replicas, own_step, result.step, may_differ)
        if result.step > own_step:
            _log.warning(
                "this replica has come with step %d, and goes on from another's step %d", own_step, result.step
            )

    def step(self, loss, stop: int | None) -> Result:
        """One step of the trainer. On a slow replica it may stand for several steps of the run."""
        progress, local = self.progress, self._local
        steps_max = 1 if stop is None else stop - progress.step
        progress.step += 1
        if local:
            local.note_loss(loss)
            self._skip(local.interval.count_step(steps_max) - 1)
        if self._rates.is_due(progress.step) and self._weights.optimizers is not None:
            self._rates.tell(self._weights.optimizers.rate(), progress)
        if local and not local.interval.is_over():
            if self._serves:
                self._replica.serve()
            if monotonic() >= self._share_at:
                self._replica.look()
                self._share(in_step=True)
            return _NO_EXCHANGE
        with self._weights.lent(self._by_touch):
            self._heed_replacement()
            if local:
                local.before_exchange()
            result = self._replica.exchange(progress)
            if local and result.heard:
                result = result._replace(heard=local.step_after(result.heard))
            self._follow(result, in_step=True, stop=stop)
            if local:
                local.after_exchange(result, self._state)
        if result.in_mesh:
            self._rates.judge(progress)
            if result.arrived:
                self.out_of_reach = result.out_of_reach
            totals = self._replica.totals
            if self._shares < _FIRST_SHARES or totals.invitation or monotonic() >= self._share_at:
                self._share(in_step=True)
        return result

    def agree(self, epsilon, seconds, stop: int | None, saves: bool = False) -> bool:
        progress, local = self.progress, self._local
        is_past = stop is not None and stop < progress.step
        if is_past and progress.step == self._equal_at and self._replica.options.allow_different_init != 1:
            # the run has resumed behind this stop
            return True
        if stop is not None and not is_past:
            self._ask_for_consensus()
        if is_past or (stop is not None and progress.has_missed_consensus(stop)):
            if not (is_past and saves):
                _log.warning("no consensus: the other replicas have had that of step %d already", stop)
            return False
        told = Progress(progress.step, progress.marks[:])  # a replica that is alone tells nobody
        told.begin_consensus()
        self._share(in_step=False, progress=told)
        with self._weights.lent():
            self._heed_replacement()
            if local:
                local.before_consensus()
            result = self._replica.agree(told, epsilon, seconds)
            self._follow(result, in_step=False, stop=None)
            if local:
                local.go_on_from(result, self._state)
        if not result.in_mesh:
            if not saves:
                _log.warning(
                    "no consensus in step %d: this replica is alone. Save its own weights, as mesh.save does",
                    progress.step,
                )
            return False
        progress.end_consensus()
        self._agreement = None
        if result.agreed:
            totals = self._replica.totals
            self._agreement = f"{totals.lineage:x}-{totals.last_round}", totals.replicas
        is_equal = result.agreed and self._among_all(self._handover.equalize)
        self._share(in_step=False)
        return is_equal

    @property
    def best_score(self) -> float | None:
        return self._handover.best_score

    def take_best(self, score: float | None) -> bool:
        is_done = self._agreement is not None and self._among_all(self._handover.take_best, score)
        self._is_replaced |= is_done
        return is_done

    def report(self, name: str, value) -> None:
        self._replica.report(name, float(value.item() if hasattr(value, "item") else value))
        if name == "loss" and self._local:
            self._local.note_loss(value)

    def _heed_replacement(self) -> None:
        """An outer step would take the jump to a checkpoint for progress, and continue it."""
        if self._weights.has_loaded_checkpoint() or self._is_replaced:
            self._is_replaced = False
            self._replica.reset_outer()
            if self._local:
                self._local.forget()

    def _among_all(self, transfer, *arguments) -> bool:
        """A transfer among the replicas of the last consensus."""
        name, replicas = self._agreement
        self._agreement = name + "+", replicas

        def act():
            with self._replica.waiting:
                transfer(name, replicas, *arguments)

        try:
            self._replica.on_all(act)
        except TransferError as error:
            _log.warning("the replicas could not copy one's model to all after the consensus: %s", error)
            return False
        return True

    def _follow(self, result, in_step: bool, stop: int | None) -> None:
        """Takes the step and the state that go with the weights after a call."""
        progress = self.progress
        step_before = progress.step
        if result.in_mesh or result.rejoined:
            progress.marks[:] = result.marks
        if result.rejoined:
            self._take_over(result, in_step)
        elif result.start_id:
            progress.step = self._equal_at = result.step
        elif result.heard and self._in_lockstep and in_step:
            target = result.heard if self._has_joined else min(result.heard, stop or 0)
            if target > progress.step:
                self._ask_for_consensus()
            if progress.consensus_is_due and result.heard <= progress.consensus_step:
                # The trainer's loop must see the step that leads to the consensus.
                target = min(target, progress.consensus_step - 1)
            self._skip(target - progress.step)
            self._has_joined = False
        if result.healed and self._weights.optimizers is not None:
            self._weights.after_store.append(self._weights.optimizers.heal)
        if result.refused:
            self._weights.suspect_infinities()
        self._symptoms.look(result, self._replica.totals.replicas, step_before, progress.step)

    def _take_over(self, result, in_step: bool) -> None:
        progress = self.progress
        # In a step the others may have gone on since the round. Otherwise a newer blob is better.
        told = None if in_step else read_blob(self._replica.fetch())
        told = told or read_blob(self._replica.blob)
        step = max(result.step, result.heard, told["step"] if told and not in_step else 0)
        progress.step = max(self._replica.on_all(lambda: step))
        progress.own_consensus = min(progress.own_consensus, progress.consensus_step)
        self._has_joined = not result.heard
        self._replica.on_all(lambda: self._handover.take(told, progress.step, in_step))
        if self._local and told:
            self._local.load(told)
        self._share_at = 0.0

    def _skip(self, steps: int) -> None:
        if steps > 0:
            self.progress.step += steps
            self._state.skip(steps)

    def _ask_for_consensus(self) -> None:
        """The others may have begun or ended one, and have not exchanged since. Then only a blob tells."""
        for told in self._replica.on_all(lambda: read_blob(self._replica.fetch())):
            if told is not None:
                self.progress.merge(told.get("marks", [])[:1])

    def _share(self, in_step: bool, progress: Progress | None = None) -> None:
        """Renews the blob, and serves a replica that joins."""
        totals, progress = self._replica.totals, progress or self.progress
        told = {"id": totals.id, "step": progress.step, "marks": progress.marks}
        if self._local:
            told.update(self._local.dump())
        self._replica.share(self._handover.blob(told, in_step))
        self._handover.serve(totals.invitation, totals.id)
        self._shares += 1
        self._share_at = monotonic() + _SHARE_SECONDS
