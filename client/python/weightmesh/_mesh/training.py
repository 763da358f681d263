"""What happens at the entry, in a step and in a consensus. The library's course says when."""
from __future__ import annotations

import contextlib
import functools
import logging
from time import monotonic
from typing import Any

from .._base import regime
from .._base.advice import ABOUT_MESH_CALLS
from .._base.model_version import VersionTracker
from .._checkpoint.global_copy import GlobalCopy
from .._model.samples import are_equal
from .._native import library as _library
from .._native.course import ALREADY_EQUAL, HAS_SHADOWS, LOOP_LAGS, MISSED, STEP_MAX, Course, Kind, Mark, Saved
from .._native.result import Result
from .._native.retry import RetryReason, Tries
from .._native.transfer import TransferError
from .._state.handover import read_blob
from .._state.pretrained import SIGNAL_STEP, TAKEN, Pretrained
from .._values.packing import fingerprint
from .lr_monitor import LearningRateMonitor
from .outer_optimizer import OuterOptimizer
from .writer import announce

_log = logging.getLogger("weightmesh")

NO_EXCHANGE = Result(True)
# The blob is renewed at most this often. A join takes longer than that.
_SHARE_SECONDS = 0.5
# After two steps the state knows which schedulers count steps. So these are always shared.
_FIRST_SHARES = 3
_LOSS_SECONDS = 0.5
# This many elements of each tensor show whether an entry has replaced the weights.
_SAMPLES = 4096


class Training:
    """Does the work of a Mesh. `outer` is None unless there are local steps without fragments.

    `stop` is the end of the trainer's loop over Mesh.until; None: the trainer counts steps itself.
    `in_step` says that the caller is Mesh.step.
    """

    def __init__(
        self, replica, weights, state, handover, course: Course, outer: OuterOptimizer | None, symptoms, tracker: VersionTracker
    ):
        self.version_tracker = tracker
        self.has_dropped_checkpoint = False  # the entry has replaced weights that were trained outside the run
        self.lacks_training = False  # the last consensus found that better weights have left the run
        self.has_own_file = False  # it resumes weights that no consensus has made equal to the others'
        self.course = course
        self.out_of_reach = 0.0
        self.run_steps = 0  # the length of the run, if a loop has named it
        self._replica = replica
        self._weights = weights
        self._state = state
        self._handover = handover
        self._outer = outer
        self._symptoms = symptoms
        self._rates = LearningRateMonitor()
        self._agreement = None  # the transfer_id and the size of the last consensus that succeeded
        self._union = None  # the result of `union_over_replicas` since then
        self._counted_from = 0  # the step before the trainer's last one
        self._own_steps = 0  # of the trainer, since its shadows were those of all replicas
        self._shared_step = 0  # of the last call
        self._shares = 0
        self._logged_regime = 0
        self._share_at = self._show_loss_at = 0.0
        options = replica.options
        self._by_touch = bool(options.touch)
        self._is_replaced = False  # the weights, and no outer buffer knows that yet
        self._sample = None  # of the weights as the mesh has left them; None: the script has changed them
        if course.has_local_steps or options.wire in (_library.MOD8, _library.MOD4):
            weights.watch_checkpoints()
        if course.is_auto:
            weights.sum_decays()
        weights.warn_of_host_copies()
        if weights.optimizers is not None:
            weights.optimizers.state_parts = state.parts()
        rates = self._rates  # `self` in the lambda would keep a dropped Mesh in its run
        course.show_notice = lambda text: rates.show_notice(
            text, weights.optimizers.rate() if weights.optimizers else 0, state.has_scheduler
        )
        course.fetch_records = lambda: replica.on_all(lambda: read_blob(replica.fetch()))

    def enter(self, step: int, record: Saved | None, knows_step: bool, resumption) -> None:
        """`record`: of the course, from the checkpoint of `step`. `knows_step`: the script has told
        the step or named a checkpoint, so 0 means a new model. Raises as `resolve_start` does."""
        self.course.drive(Kind.RESUME, record=record, step=step)
        taken = 0 if knows_step else self._steps_taken()
        options, pretrained, entry = self._replica.options, None, self.course
        copies_first = options.allow_different_init == _library.COPY_FIRST and options.replicas_min > 1
        if taken and not knows_step and copies_first:
            pretrained, entry = Pretrained(self._weights, taken), Result(False, SIGNAL_STEP)
        tries, is_replaced, needs_run_job = Tries(RetryReason.FOUNDER_LOST), False, resumption.needs_run_job
        while True:
            with self._weights.lent():
                self._weights.hide_infinities()
                before = fingerprint(self._weights.all(), _SAMPLES)
                result, entered = self._replica.enter(entry, needs_run_job), entry.step
                has_changed = fingerprint(self._weights.all(), _SAMPLES) != before
                is_replaced |= step in (0, result.step) and has_changed
            if step and any(self._replica.on_all(lambda: has_changed)):
                resumption.note_replaced()
                if options.outside_steps and result.step < step:
                    self.has_dropped_checkpoint = True
                    self.course.drive(Kind.RESUME, step=0)
            try:
                if resumption.resolve_start(self._replica, self._handover, self.version_tracker, result, entered):
                    self.course.drive(Kind.RESUME, step=0)
                    step, is_replaced = 0, False
                record = self._replica.on_all(lambda: self._start(result, record, pretrained))[0]
                break
            except TransferError as error:  # a founder was lost
                self._replica.leave()
                if not tries.await_next():
                    raise RuntimeError(f"the replicas could not copy their state: {error}") from None
        most_taken = (record or {}).get(TAKEN, 0)
        if most_taken:
            result, record = result._replace(step=0), None
            # To replace a global model costs an exchange in 32 bits, as much as 16 usual ones.
            self._is_replaced = not self.course.is_auto or any(self._replica.on_all(lambda: self._handover.has_set_weights))
            is_replaced = pretrained is None or bool(pretrained.replaced())
        if is_replaced:
            self._log_replaced(step, result.step, taken, most_taken, is_expected=knows_step and (not step or self.has_own_file))
        if result.start_id:
            self.course.drive(Kind.RESUME, record=record, step=result.step)
        outcome, shared = self._outcome(result, asks_again=True)
        self._drive(Kind.AFTER_ENTRY, self._entry_stages(result, shared, self.course.step), **outcome)
        if self.course.is_auto:  # the library computes outer steps already during the first training step
            self._replica.set_streaming(self.course.streaming())

    def _entry_stages(self, result: Result, shared: Saved | None, step_before: int):
        yield self._follow(result, shared, step_before, is_entry=True)
        if self.course.has_local_steps:
            with self._weights.lent():
                self._go_on_from(result)
        yield self._share(in_step=False)
        yield from self._round_stages([], in_step=False)  # a replica that has joined learns the step that way

    def _drive(self, kind: Kind, stages=None, stop: int | None = None, **fields):
        self._replica.lend_handle(self.course.call)
        try:
            with self._replica.waiting:
                return self.course.drive(kind, stages, stop, **fields)
        finally:
            if stages is not None:
                stages.close()

    def _steps_taken(self) -> int:
        optimizers = self._weights.optimizers
        return 0 if optimizers is None else max(self._replica.on_all(optimizers.steps_taken))

    def _log_replaced(self, own_step: int, step: int, taken: int, most_taken: int, is_expected: bool) -> None:
        """`taken` and `most_taken` are the counts of this replica's optimizer, and of the winner's."""
        text = f"this replica came with step {own_step}, and another's weights of step {step} have replaced its own"
        if most_taken:
            text = (
                f"this replica's optimizer has taken {taken} steps. Another's has taken {most_taken} steps, and those "
                "weights have replaced its own. Give Mesh start_step, so that the step and `state` come with them"
            )
        elif own_step:
            text += '. With init="own" the replicas of one step keep theirs'
        else:
            text += f", although its optimizer has taken {taken} steps" if taken else ", which is right for a new model"
            text += ". Give Mesh start_step, so that the most trained weights win: a checkpoint's step, or else 0"
        _log.log(logging.INFO if is_expected else logging.WARNING, "%s", text, extra=ABOUT_MESH_CALLS)

    def _start(self, result: Result, record: Saved | None, pretrained: Pretrained | None) -> Saved | None:
        """Returns the record that belongs to the founders' weights."""
        if not result.start_id:
            return record
        own_step = self.course.step
        may_differ = bool(self._replica.options.allow_different_init)
        with self._replica.waiting:
            founders = result.start_id, self._replica.replicas()
            record = self._handover.start(*founders, own_step, result.step, may_differ, record, pretrained)
        if result.step > own_step and TAKEN not in (record or ()):
            level = logging.INFO if self.has_own_file else logging.WARNING
            _log.log(level, "this replica has come with step %d, and goes on from another's step %d", own_step, result.step)
        return record

    def step(self, loss, stop: int | None) -> Result:
        """One step of the trainer. On a slow replica it may stand for several steps of the run."""
        course, results, self._counted_from = self.course, [], self.course.step
        self._own_steps += 1
        self._show_loss(loss)
        fields = {"run_steps": int(min(max(self.run_steps, 0), STEP_MAX)), **self._read_loss(loss)}
        self._drive(Kind.STEP, self._round_stages(results, in_step=True), stop, **fields)
        if not results:
            self._follow_count()
            self._replica.serve()
        elif course.is_auto:
            self._sample = self._weights.sample(is_after_call=True)
        result = functools.reduce(_summed, results) if results else NO_EXCHANGE
        if result.rejoined and stop is None:
            self._state.prepare_rewind()
        if results and result.in_mesh:
            self._rates.check_spread(course)
        if result.in_mesh and (monotonic() >= self._share_at or results and self._shares < _FIRST_SHARES):
            self._share(in_step=True)
        return result

    def _follow_count(self) -> None:
        """The course has counted a step."""
        course = self.course
        self._state.skip(course.step - self._counted_from - 1)
        self.version_tracker.step = course.step
        if self._rates.is_due(course.step) and self._weights.optimizers is not None:
            self._rates.publish(self._weights.optimizers.rate(), course)

    def _round_stages(self, results: list, in_step: bool):
        """The library resumes this four times for each round that is due."""
        course, outer = self.course, self._outer
        if in_step:
            self._follow_count()
        while True:
            train_seconds, step_before = 0.0, course.step
            if course.has_local_steps:
                self._weights.wait()
                train_seconds = course.event.train_seconds = course.lap()
            with self._weights.lent(self._by_touch):
                self._prepare_call()
                yield self._replica.lend_handle(course.call)  # the library exchanges
                result = self._replica.exchange(course, status=course.call.status)
                outcome, shared = self._outcome(result, asks_again=False)
                yield course.describe(**outcome)  # it finds the step
                yield self._follow(result, shared, step_before, in_step, train_seconds)  # it plans
                self._state.skip(course.plan.skipped)  # a slow replica may sit the next stride out
                if outer and (result.rejoined or result.fell_behind or result.healed or not result.arrived):
                    outer.forget()  # there was no average of weights of one age
                if outer and course.plan.has_outer_step and (result.rejoined or result.segments):
                    outer.step(self._weights.averaged(), self._weights.gaps(result.mixed), self._weights.labels())
            course.lap()
            if result.arrived:
                self.out_of_reach = result.out_of_reach
            yield results.append(result)

    def agree(self, epsilon, seconds, stop: int | None, saves: bool = False) -> bool:
        end, was_untouched = monotonic() + (seconds or 0), self.has_untouched_global_model()
        is_equal, is_early = self._agree_once(epsilon, seconds, stop, saves)
        while is_equal and is_early and (not seconds or (seconds := end - monotonic()) > 0.001):
            is_equal, is_early = self._agree_once(epsilon, seconds, stop, saves)
        self._sample = self._weights.sample(is_after_call=True) if was_untouched else None
        return is_equal

    def has_untouched_global_model(self) -> bool:
        """Whether there is a global model, and the script has changed no weights since its last step."""
        if self._sample is None or self.version_tracker.has_left:
            return False
        try:
            return all(self._replica.on_all(lambda: are_equal(self._sample, self._weights.sample(is_after_call=False))))
        except ValueError:  # the model has other tensors by now
            return False

    def global_copy(self) -> GlobalCopy | None:
        """None if a checkpoint should hold this rank's own weights. The library may have yet to learn
        that they were replaced."""
        if self._is_replaced or self._weights.has_loads() or not self._replica.read_global(0, 0, 0):
            return None
        return GlobalCopy(self._weights.stretches(), self._replica.read_global)

    def _agree_once(self, epsilon, seconds, stop: int | None, saves: bool) -> tuple[bool, bool]:
        """Whether it has succeeded, and weightmesh_agreement.is_early."""
        course, outer = self.course, self._outer
        if self._weights.shadows(self._state.parts()):  # the consensus tells all replicas
            course.raise_mark(Mark.RATE_HIGH, course.marks[Mark.RATE_HIGH] | HAS_SHADOWS)
        plan = self._drive(Kind.BEFORE_CONSENSUS, stop=stop)
        began = monotonic()
        if plan.advice == ALREADY_EQUAL:
            return True, False
        if plan.advice == LOOP_LAGS:  # the course has logged the reason
            return False, False
        if plan.advice == MISSED:
            if not (saves and stop < plan.step):
                _log.warning("no consensus: the other replicas have had that of step %d already", stop)
            return False, False
        self._share(in_step=False)
        with self._weights.lent():
            self._prepare_call()
            if self._replica.options.fragments:
                self._replica.set_streaming(course.streaming())
            if outer and plan.steps_taken and outer.slow is not None:
                # The outer step is linear, so it may come before the average.
                outer.step(self._weights.averaged(), (), self._weights.labels())
            result = self._replica.agree(plan, epsilon, seconds)
            outcome, shared = self._outcome(result, asks_again=True)
            outcome.update(agreed_step=result.agreed_step, has_agreed=result.agreed and not result.is_apart)
            self._drive(Kind.AFTER_CONSENSUS, self._consensus_stages(result, shared, course.step), **outcome)
            self._go_on_from(result)
        self.lacks_training = result.lacks_training
        if not result.in_mesh:
            if not saves:
                _log.warning(
                    "no consensus in step %d: this replica is alone. Save its own weights, as mesh.save does",
                    course.step,
                )
            return False, False
        if result.is_unchanged:
            return self.version_tracker.version().is_agreed, False
        self._agreement = self._union = None
        if result.agreed:
            totals = self._replica.totals
            self._agreement = totals.lineage ^ totals.last_round << 20, result.agreed_replicas
        is_equal = result.agreed and self._among_all(self._handover.equalize, course.step) and not result.is_apart
        if result.agreed and result.agreed_replicas > 1 and result.marks[Mark.RATE_HIGH] & HAS_SHADOWS:
            self._among_all(self._sync_shadows)
        if is_equal:
            self.version_tracker.note_consensus(monotonic() - began, result.is_half)
            announce(self.version_tracker)
        self._share(in_step=False)
        return is_equal, result.is_early

    def _sync_shadows(self, transfer_id: int, replicas: int) -> None:
        shadows = self._weights.shadows(self._state.parts())
        if shadows is not None:
            from .._model.optimizers.shadow_sync import common_shadows  # it needs PyTorch

            terms = self._own_steps, self._replica.options, transfer_id, replicas
            shadows.take(self._weights.holders.on_first(lambda: common_shadows(shadows, *terms)))
        self._own_steps = 0

    def _consensus_stages(self, result: Result, shared: Saved | None, step_before: int):
        yield self._follow(result, shared, step_before)

    def take_best(self, score: float | None) -> bool:
        is_done = self._agreement is not None and self._among_all(self._handover.take_best, score)
        self._is_replaced |= is_done
        return is_done

    def union_over_replicas(self, names: set[str]) -> set[str]:
        """These names, and those that the other replicas of the last consensus give."""
        if self._union is not None:  # the others may not save twice
            return names | self._union
        common, known = set(), -1
        while self._agreement is not None and len(common) > known:
            known = len(common)
            if not self._among_all(self._handover.add_names, names, common):
                break
        self._union = names.union(*self._replica.on_all(lambda: common))
        return self._union

    def report(self, name: str, value) -> None:
        self._replica.report(name, float(value.item() if hasattr(value, "item") else value))
        if name == "loss" and (fields := self._read_loss(value)):
            self._drive(Kind.MARKS, **fields)

    def _show_loss(self, loss: Any) -> None:
        """To read a tensor may wait for the GPU, so operators get only samples of those."""
        if loss is None or (not isinstance(loss, float) and monotonic() < self._show_loss_at):
            return
        self._show_loss_at = monotonic() + _LOSS_SECONDS
        with contextlib.suppress(TypeError, ValueError, RuntimeError):  # it is no single number
            self._replica.tell(_library.TELL_LOSS, float(loss.item() if hasattr(loss, "item") else loss))

    def _read_loss(self, loss) -> dict:
        """Fields of an event. To read a loss waits for the GPU, so it is read only while it matters."""
        if loss is None or not self.course.plan.wants_loss:
            return {}
        return {"has_loss": 1, "loss": float(loss.item() if hasattr(loss, "item") else loss)}

    def _prepare_call(self) -> None:
        # An outer step would take the jump to a checkpoint for progress, and continue it.
        # A load before each exchange is a part of the training. With "auto" the library finds that out.
        load = self._weights.take_loads()
        if self._is_replaced or (load and (self.course.is_auto or not load.is_habit)):
            self._replica.reset_outer(None if self._is_replaced else load.tensors)
            self._is_replaced = False
            if self._outer:
                self._outer.forget()

    def _among_all(self, transfer, *arguments) -> bool:
        """A transfer among the replicas of the last consensus."""
        transfer_id, replicas = self._agreement
        self._agreement = transfer_id + 1, replicas

        def act():
            with self._replica.waiting:
                transfer(transfer_id, replicas, *arguments)

        try:
            self._replica.on_all(act)
        except TransferError as error:
            _log.warning("the replicas could not copy one's model to all after the consensus: %s", error)
            return False
        return True

    def _outcome(self, result: Result, asks_again: bool) -> tuple:
        """The event after a call, and the blob that goes with new weights. In a round the others may
        have gone on since the join. Otherwise a newer blob is better."""
        replica, shared, newest = self._replica, None, None
        if result.rejoined:
            shared = (read_blob(replica.fetch()) if asks_again else None) or read_blob(replica.blob)
            newest = max(filter(None, replica.on_all(lambda: shared)), key=lambda one: one["step"], default=None)
        fields = {name: getattr(result, name) for name in ("in_mesh", "rejoined", "rounds_before", "round", "step")}
        fields.update(record=newest, has_founded=bool(result.start_id), heard_step=result.heard, marks=tuple(result.marks))
        if result.round and not result.heard:
            fields["replicas"] = min(replica.on_all(lambda: replica.totals.replicas))
        return fields, shared

    def _follow(
        self, result: Result, shared, step_before: int, in_step: bool = False, train_seconds: float = 0, is_entry: bool = False
    ) -> None:
        """Takes the step and the state that go with the weights after a call."""
        course = self.course
        goes_back = course.step < step_before and not (result.rejoined or is_entry)
        self._state.skip(course.step - step_before if goes_back else course.plan.skipped)
        if goes_back and in_step:  # the steps beyond the run's end must not rank its checkpoint
            self.version_tracker.note_replaced()
        self._follow_standing(result, is_entry)
        if result.rejoined:
            self._replica.on_all(lambda: self._handover.take(shared, course.step, in_step))
            self._share_at = 0.0
        if result.healed and self._weights.optimizers is not None:
            self._weights.after_store.append(self._weights.optimizers.heal)
        if result.refused:
            self._weights.suspect_infinities()
        self._symptoms.look(result, self._replica.totals.replicas, step_before, course.step)
        self._measure(result, train_seconds)

    def _follow_standing(self, result: Result, is_entry: bool) -> None:
        tracker, was_apart = self.version_tracker, self.version_tracker.is_apart
        if result.in_mesh or result.rejoined:
            self._replica.options.outside_steps = 0
        # The library lowers the shared step of a loop that outlasts the run's last consensus.
        if result.rejoined or (result.in_mesh and result.is_apart and result.shared_step < self._shared_step):
            tracker.note_replaced()
        self._shared_step = result.shared_step
        tracker.follow(self.course.step, min(result.shared_step, self.course.step), result.is_apart or not result.in_mesh)
        if is_entry or tracker.is_apart != was_apart:
            announce(tracker)

    def _measure(self, result: Result, train_seconds: float) -> None:
        """All ranks give what the first one has measured, so their courses stay equal."""
        if self.course.has_local_steps:
            totals = self._replica.totals
            measured = {
                "replicas": totals.replicas,
                "last_round": totals.last_round,
                "local_steps": totals.local_steps,
                "is_from_scratch": totals.is_from_scratch,
                "regime": totals.regime,
                "is_warming_up": self._state.is_warming_up(),
                "has_arrived": bool(result.arrived),
                "transfer_seconds": result.transfer_seconds,
                "train_seconds": train_seconds,
            }
            measured = self._replica.on_all(lambda: measured)[0]
            self.course.describe(**measured)
            if self._weights.output_moments is not None:
                is_pretraining = measured["regime"] == regime.NUMBERS["pretraining"]
                self._weights.output_moments.set_replicas(measured["replicas"] if is_pretraining else 1)
            if totals.regime and totals.updates and totals.regime != self._logged_regime and self._weights.ranks.rank == 0:
                self._logged_regime = totals.regime
                _log.info("%s", regime.describe(totals.regime))

    def _go_on_from(self, result: Result) -> None:
        """The replica has the weights of the run, by its entry or by a consensus, or it is alone."""
        outer = self._outer
        if outer and (not result.in_mesh or result.rejoined or result.healed):
            outer.forget()
        if outer and outer.slow is not None:
            outer.take(self._weights.averaged())
        elif outer and self.course.plan.has_outer_step:
            outer.begin(self._weights.averaged())
        self.course.lap()

    def _share(self, in_step: bool) -> None:
        """Renews the blob."""
        self._replica.share(self._handover.blob({"id": self._replica.totals.id, **self.course.record()}, in_step))
        self._shares += 1
        self._share_at = monotonic() + _SHARE_SECONDS


def _summed(first: Result, second: Result) -> Result:
    """Of two rounds in one step."""
    sums = {name: getattr(first, name) + getattr(second, name) for name in ("segments", "arrived", "wait_seconds")}
    return second._replace(round=second.round or first.round, rejoined=first.rejoined or second.rejoined, **sums)
