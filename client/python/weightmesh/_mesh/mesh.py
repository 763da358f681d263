"""Mesh: the replica of a model in a run. Its methods check the call, and pass it to the parts."""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Callable, NamedTuple, TypeVar

from .._base.model_version import ModelVersion, VersionTracker
from .._base.trainer_events import EventPublisher
from .._checkpoint.options import check_checkpoint_options
from .._checkpoint.resume_options import ResumeOptions, read_start_over
from .._checkpoint.resumption import ENTRIES_MAX, EnterAgain, Resumption
from .._checkpoint.saver import Saver, SaveReason
from .._lifecycle.checkpoint_hooks import CheckpointHooks
from .._lifecycle.checkpointer import Checkpointer, retire_checkpointers
from .._model.arrays import ArrayWeights
from .._model.reading import read_weights
from .._native.course import STEP_MAX, Mark, Saved
from .._native.result import Result
from .._native.waiting import Waiting
from .._state.handover import Handover
from .._state.parts import State
from .averaging import Averaging
from .entry import Entry
from .help import ARGUMENTS_AND_ATTRIBUTES
from .loops import Loops
from .options import Settings, library_options
from .replicas import make_replica, take_place
from .training import NO_EXCHANGE, Training

T = TypeVar("T")
# The ranks compare their verdicts on undone syncs in an exchange, at most once in so many steps.
_VERDICT_STEPS = 8
_RESCUE_PATH = "weightmesh-checkpoint.pt"  # for a Mesh without a checkpoint of its own


class Round(NamedTuple):
    """What one step exchanged."""

    round: int  # the round that was mixed; 0: none
    segments: int  # parts of the model that were due
    arrived: int  # how many of them arrived and were mixed; the others keep their own values
    rejoined: bool  # the newest weights of the others have replaced the model's
    wait_seconds: float  # how long the step waited for others


class Mesh:
    """Averages the weights of a model with those of other replicas while all of them train.

        state = {"optimizer": optimizer}
        mesh = weightmesh.Mesh(model, local_steps="auto", state=state, checkpoint="run.pt")
        for step in mesh.until(10_000):
            ...
            optimizer.step()
            mesh.step()

    The mesh changes `model` in place. Under `weightmesh run` no other argument is needed.

    Blocks until the run starts. Raises ValueError or TypeError if an argument is wrong, and
    RuntimeError if the daemon refuses the replica: the message names the reason and the cure. A
    mesh that cannot be reached is no error: the model trains alone, `status` says so, and the
    logger "weightmesh" says it once.

    One thread at a time may use a Mesh. After a fork it belongs to the parent. A second Mesh of the
    same names and an equal model, as from a notebook's cell, makes the first one leave.
    """

    __doc__ = (__doc__ or "") + ARGUMENTS_AND_ATTRIBUTES
    _read_start_over = staticmethod(read_start_over)
    _replica: Any = None  # the library's handle, from `_start` on
    _record: Saved | None = None  # the course's state in the checkpoint
    _resumed: ModelVersion | None = None  # of that checkpoint
    _lacks_training = False  # as in Averaging
    _starts_quantized = False  # the weights of start_step

    def __init__(
        self,
        model: Any,
        run_id: str | None = None,
        *,
        replica_name: str | None = None,
        replicas_min: int | None = None,
        init: str = "first",
        state: Mapping[str, Any] | None = None,
        start_step: int | None = None,
        master_weights: Callable[..., Any] | None = None,
        group: Any = None,
        frozen: bool = False,
        local_steps: int | str | None = None,
        local_steps_from: int | None = None,
        outer_momentum: float | None = None,
        outer_rate: float | None = None,
        checkpoint: str | os.PathLike[str] | None = None,
        checkpoint_every: float | None = None,
        checkpoint_frozen: bool | None = None,
        resume: str | os.PathLike[str] | None = None,
        local: Sequence[str] = (),
        fragments: int | None = None,
        mode: str | None = None,
        staleness_rounds_max: int | None = None,
        wire: str | None = None,
        peers: int | None = None,
        alpha: float | None = None,
        schedule: str | None = None,
        seed: int | None = None,
        segments: int | None = None,
        start_round: int | None = None,
        replicas_max: int | None = None,
        round_deadline_ms: int | None = None,
        start_timeout_ms: int | None = None,
        rejoin_timeout_ms: int | None = None,
        start_patience_ms: int | None = None,
        socket_path: str | os.PathLike[str] | None = None,
        slots: int | None = None,
        snapshot_memory: str | None = None,
        mix_threads: int | None = None,
        allow_different_init: int | None = None,
        bandwidth_mbit: float | None = None,
        share_moments: bool | None = None,
        start_over: str | None = None,
        global_memory: str | None = None,
        regime: str | None = None,
    ) -> None:
        options = library_options(locals())
        knows_step = any(each is not None for each in (start_step, resume, checkpoint))
        start_step = start_step or 0
        if int(start_step) != start_step or not 0 <= start_step < STEP_MAX // 2:
            raise ValueError(
                f"start_step is {start_step!r}; it must be a whole number from 0 to 2**46"
            )
        self.status, self.run_id, self.replica_name = "new", "", ""
        self.consensus_is_due = self._has_heard_stop = False
        self._assigned_stop: bool | None = None
        self.best_score: float | None = None
        self.local_steps, self.out_of_reach = 1, 0.0
        self._why_left = "the replica has left its run: make a new Mesh"
        self._made_at, self._unjudged_steps = time.time(), 0
        self._checkpointer = CheckpointHooks()

        # 1. Read the model and the state. In a group the arguments of rank 0 count.
        shares_moments = local_steps == "auto" and share_moments
        self._weights: Any = self._read_weights(
            model, frozen, group, master_weights, local, shares_moments
        )
        weights, ranks = self._weights, self._weights.ranks
        if share_moments and weights.moments is None:
            raise ValueError('share_moments needs local_steps="auto", and a PyTorch module')
        self._events = EventPublisher(ranks.rank)
        self._untraced_step: Callable[[Mesh, Any], Round] = weights.untraced(Mesh._step)
        self._state = State(state, weights.device_mesh, checkpoint)
        self._waiting = Waiting()
        outer = local_steps_from, outer_rate, outer_momentum
        own = int(start_step), resume, Settings(options, init, knows_step, local_steps, *outer)
        self._steps: int
        self._steps, resume, settings = weights.holders.on_first(lambda: own)

        # 2. Prepare the checkpoints.
        saving = ranks.on_first(
            lambda: check_checkpoint_options(
                checkpoint, checkpoint_every, checkpoint_frozen, weights.shard is not None
            )
        )
        path = saving and saving.path
        self._rescue_path = path or _RESCUE_PATH
        request = ranks.on_first(lambda: self._read_start_over(start_over, saving))
        retire_checkpointers(saving, weights.model)
        initial_model = None
        if not isinstance(weights, ArrayWeights):
            from .._checkpoint.initial_model import InitialModel  # it needs PyTorch

            initial_model = InitialModel(weights)
        weights.equalize(has_resumed=False)
        keeps_own = settings.init == "own"
        resuming = ResumeOptions(
            path, resume, request, self._steps, keeps_own, local, self._starts_quantized
        )
        self._resumption = Resumption(resuming, weights, self._state, initial_model)

        # 3. Resume, and enter the run.
        try:
            self._act(lambda: self._enter(settings))
        except BaseException:  # Ctrl-C, too. The exception may keep this object alive.
            self.leave()
            raise
        tracker, union = self._training.version_tracker, self._averaging.union_over_replicas
        guard = self._resumption.make_overwrite_guard(tracker, self._has_dropped_checkpoint)
        self._saver = Saver(
            weights, self._state, initial_model, self._training, union, self._replica, guard
        )
        self.seed = zlib.crc32(
            f"{self.run_id} {self.replica_name} {ranks.rank} {self.steps}".encode()
        )
        if saving is not None:
            saved = self._resumption.saved_version(tracker)
            self._checkpointer = Checkpointer(
                saving, self._saver, weights, self._replica, self.leave, self._agree_to_save, saved
            )
        self._loops = Loops(self._checkpointer, self._state.epochs)
        self._events.publish_start(self.steps, self.replicas, may_be_finished=saving is not None)

    def _read_weights(self, *arguments: Any) -> Any:
        return read_weights(*arguments)

    def _enter(self, settings: Settings) -> None:
        """Loads the checkpoint and starts, until the founders agree on whose file counts."""
        for _ in range(ENTRIES_MAX):
            # It loads before it leaves, so the other founders cannot start without it meanwhile.
            self._steps, self._record, self._resumed = self._resumption.load()
            if self._replica is not None:
                self._replica.leave()
            try:
                return self._start(settings)
            except EnterAgain as again:
                self._resumption.plan_next(again)
                cause = str(again.__cause__ or "they kept changing. Start again")
        raise RuntimeError(f"the replicas could not compare their checkpoints: {cause}")

    def _start(self, settings: Settings) -> None:
        """Makes the parts of one attempt, and enters the run with them."""
        weights, resumption, waiting = self._weights, self._resumption, self._waiting
        self._replica, course = make_replica(settings, weights, waiting)
        options = self._replica.options
        named = getattr(options, "original", options)  # a shard has a run of its own
        self.run_id, self.replica_name = named.run_id.decode(), named.replica_name.decode()
        options.outside_steps = resumption.outside_steps(self.run_id, self._resumed)
        take_place(self, options.socket_path)
        tracker = VersionTracker(self.run_id, self._steps - options.outside_steps, self._made_at)
        handover = Handover(options, weights, self._state, tracker, resumption.has_paths)
        waiting.open_state = handover.open_state
        waiting.prepare_join = lambda blob: (
            handover.prepare_join(blob) and resumption.prepare_join(tracker, blob)
        )
        self._training = Training(self._replica, weights, self._state, handover, course, tracker)
        self._averaging = Averaging(self._training)
        has_own_file = self._resumed is not None and not self._resumed.is_agreed
        entry = Entry(self._training, resumption, settings.knows_step, has_own_file)
        entry.run(self._steps, self._record)
        self._has_dropped_checkpoint = entry.has_dropped_checkpoint

    @property
    def steps(self) -> int:
        return self._steps

    @property
    def should_stop(self) -> bool:
        if self._weights.ranks.all_request_stop(self._steps):
            self._refresh()
        if self._assigned_stop is not None:
            return self._assigned_stop
        return self._has_heard_stop or bool(self._weights.ranks.knows_of_stop)

    @should_stop.setter
    def should_stop(self, value: bool) -> None:
        self._assigned_stop = bool(value)

    def step(self, loss: Any = None) -> Round:
        """Call it after each optimizer step: publishes the weights, and mixes those that arrived.

        Of several optimizers, call it once after the last one.

        With local_steps most calls do nothing, and return Round 0. So do calls in overlap and async
        while the last round is still on its way. `loss` is the step's training loss, a number or a
        tensor with one element. `weightmesh status` and the page show it, and it tells when local
        steps can begin.

        Raises ValueError if the model has changed so that it does not fit the run any more. If the
        script keeps undoing the syncs, it saves a checkpoint and raises RuntimeError.
        """
        return self._untraced_step(self, loss)

    def _step(self, loss: Any) -> Round:
        with self._checkpointer.busy():
            self._loops.note_step(self._steps)
            done = self._act(lambda: self._count_step(loss))
            run_steps = max(self._training.run_steps, self._loops.stop or 0)
            self._events.publish_step(self._steps, run_steps, self.replicas)
            self._checkpointer.after_step(in_loop=self._loops.stop is not None)
        self._refuse_undone_syncs(has_exchanged=done is not NO_EXCHANGE)
        return Round(done.round, done.segments, done.arrived, done.rejoined, done.wait_seconds)

    def _count_step(self, loss: Any) -> Result:
        self._state.watch()
        self._weights.watch()
        moments, undoing = self._weights.moments, self._weights.undoing
        if undoing is not None:
            undoing.before_sync(self.local_steps)
        result = self._training.step(loss, self._loops.stop)
        if undoing is not None:
            undoing.after_sync()
        if moments is not None:
            moments.after_step(self.local_steps, was_replaced=result.rejoined or result.healed)
        return result

    def _refuse_undone_syncs(self, has_exchanged: bool) -> None:
        self._unjudged_steps += 1
        undoing, ranks = self._weights.undoing, self._weights.ranks
        if undoing is None or not has_exchanged or self._unjudged_steps < _VERDICT_STEPS:
            return
        self._unjudged_steps = 0
        if not ranks.holds_on_any(bool(undoing.undone)):
            return
        names = next(each for each in ranks.on_all(lambda: undoing.undone) if each)
        self.save(self._rescue_path, average=False)
        raise RuntimeError(undoing.describe(names, self._rescue_path))

    def until(self, stop: int, total: int | None = None) -> Iterator[int]:
        """Yields `steps` until the run has done `stop` steps: `for step in mesh.until(10_000)`.

        In lockstep all replicas end such a loop together, also those that came late or paused. With
        local_steps a slower replica skips some numbers, so the others need not wait for it. The
        schedulers in `state` skip with it. Only `step` moves the count on.

        `total` is the length of the whole run, if `stop` is only a stop on the way. With
        `checkpoint` any other loop ends with a consensus, and writes the common model.
        """
        if total is not None:
            self._training.run_steps = total
        self._events.publish_loop(self._steps, stop if total is None else total)
        return self._loops.until(self, stop, total)

    def epochs(self, count: int, steps: int) -> Iterator[tuple[int, Iterator[int]]]:
        """Of `count` epochs with `steps` steps each, yields those that the run has not finished.

            for epoch, steps in mesh.epochs(10, 500):
                for step in steps:
                    ...
                    mesh.step()
                scheduler.step()

        Epochs count from 0, and `steps` is a loop as of `until`. A scheduler in `state` that moves
        once in each epoch is at the run's epoch after a resume or a join.
        """
        for name, value, least in ("count", count, 0), ("steps", steps, 1):
            if not hasattr(value, "__index__") or value < least:
                raise ValueError(f"{name} is {value!r}; it must be a whole number, {least} or more")
        self._training.run_steps = int(count * steps)
        self._events.publish_loop(self._steps, count * steps)
        return self._loops.epochs(self, int(count), int(steps))

    def consensus(self, epsilon: float | None = None, timeout: float | None = None) -> bool:
        """Makes the weights of all replicas equal: call it on each of them before saving the model.

        The callers get their exact average and its step, and each sends about two models. They wait
        a minute or `timeout` seconds for the rest, and then average without it. Returns whether at
        least half of the run has the result. It is False at once if this replica is "alone", or if
        the others have had the consensus of this step. If weights are unusable, the replicas gossip
        until their mean squared distance to the average is at most `epsilon`, by default 1e-6.
        Buffers and frozen parameters become those of one replica.
        """
        return self._agree(epsilon, timeout, saves=False)

    def _consensus_step(self) -> int | None:
        """The step that a consensus is meant for. With None the library guesses it."""
        if self._loops.stop is not None:
            return self._steps
        return None if self._loops.reached is None else self._loops.reached.step

    def _agree(self, epsilon: float | None, timeout: float | None, saves: bool) -> bool:
        stop = self._consensus_step()
        # This also carries a wish to stop.
        self._act(lambda: self._weights.ranks.on_all(self._weights.look_outside))
        return self._act(lambda: self._averaging.agree(epsilon, timeout, stop, saves))

    def _agree_to_save(self) -> bool:
        return self._agree(None, None, saves=True)

    def save(
        self, path: str | os.PathLike[str], average: bool = True, *, frozen: bool | None = None
    ) -> bool:
        """Writes a checkpoint for `resume`: the model, `steps` and `state`. Each replica calls it.

        A consensus comes first, and the result says whether it succeeded. If not, or without a
        mesh, the replica saves its own weights. With "auto" it then saves the global model, if
        others train on and the script has changed no weights since its last step.

        The file is written all or nothing, and several replicas may name the same one; it is
        replaced only by a later model of the run. `torch.load(path)["model"]` is the model's
        state_dict. Under FSDP2 `path` is a folder of torch.distributed.checkpoint.

        After a loop over `until` whose stop the run had passed, that stop's file stays as it is.

        With average=False there is no consensus, and the result is False. The replica saves its own
        weights, sends nothing, and waits for no other replica. So it may call this alone, at any
        step. All ranks of a group or of FSDP2 still call it.

        With frozen=False on all replicas, the file leaves out the frozen parameters that still have
        the values which the script gave them. `resume` checks that the model has those values
        again. By default the log says once if they are most of a large file; frozen=True keeps them
        silently.

        Raises ValueError if the weights hold NaN, and OSError; the earlier file stays then. A part
        of `state` that cannot be stored is left out, and an error in the log names it. Such an
        error also names what else a resume would not bring back.
        """
        with self._checkpointer.busy():
            self._state.epochs.undo_repeats()
            agreed = bool(average) and self.status != "left" and self._agree_to_save()
            loop_end = self._loops.reached if self._loops.stop is None else None
            if not self._saver.already_saved_at(path, loop_end):
                with self._checkpointer.saving(path):
                    saved = self._saver.save(
                        path, frozen, agreed, SaveReason.EXPLICIT, wants_own=not average
                    )
                self._replica.report_checkpoint(0, *saved)
        return agreed

    def take_best(self, score: float | None) -> bool:
        """Gives all replicas the whole model of the one with the highest score; None ranks last.

        Call it on each replica of the last consensus. Returns False if that had failed, or if a
        replica is missing. After True, `best_score` is the winner's score. Of several ranks the
        score of rank 0 counts.
        """
        return self._act(
            lambda: self._averaging.take_best(self._weights.ranks.on_first(lambda: score))
        )

    def request_stop(self) -> None:
        """Sets `should_stop` on all replicas, by the next exchanges or the next consensus.

        In a group and under FSDP2 `should_stop` becomes true on all ranks together: at once if all
        of them call this, and otherwise in the next exchange or consensus. To tell the two apart,
        the next look at `should_stop` waits up to 5 s for the other ranks.
        """
        self._weights.ranks.request_stop()
        self._refresh()

    def report(self, name: str, value: float) -> None:
        """Shows a number and its mean over the run: on the page, in the metrics and in the status.

        In a group rank 0's counts. The name "loss" also serves as the argument of `step` does.
        There may be 16 names of at most 63 bytes of printable UTF-8. Others are skipped with a
        warning.
        """
        self._training.report(name, value)

    def reported(self, name: str) -> float | None:
        """The mean of what the live replicas have last reported as `name`; None if none is known.

        It waits neither for other machines nor for other ranks. In a group only rank 0 gets the
        mean. Under FSDP2 each rank gets that of the same rank of all replicas.
        """
        mean: float | None = None if self.status == "left" else self._replica.reported(name)
        return mean

    def replicas(self) -> int:
        """The number of replicas in the run, this one included; 0 while it trains alone."""
        return 0 if self.status == "left" else int(self._replica.replicas())

    def leave(self) -> None:
        """Leaves the run in order, so that no other replica loses a part. The model stays as it is.

        With `checkpoint` it writes the steps that the file lacks, as after a `break`, unless an
        exception is being handled. It raises the error of `save` if that fails.
        """
        if self._replica is not None:
            self._replica.leave()
        if hasattr(self, "_training"):
            self._training.version_tracker.has_left = True
        self._weights.release()
        self._state.readers.release()
        self.status = "left"
        self._checkpointer.close()

    def __enter__(self) -> Mesh:
        return self

    def __exit__(self, *unused: object) -> None:
        self.leave()

    def _act(self, act: Callable[[], T]) -> T:
        """Returns act(), which all ranks call together, and renews the attributes."""
        if self.status == "left":
            raise ValueError(self._why_left)
        with self._checkpointer.busy():
            try:
                with self._weights.holders.only_first_logs():
                    return act()
            finally:
                self._refresh()

    def _refresh(self) -> None:
        self._assigned_stop = None
        if hasattr(self, "_averaging") and self.status != "left":
            course = self._training.course
            if self._weights.ranks.knows_of_stop:  # each time, because a join replaces the marks
                course.raise_mark(Mark.STOP, 1)
            self.status, self._steps = self._replica.status, course.step
            self.consensus_is_due = bool(course.plan.consensus_is_due)
            self.best_score = self._training.handover.best_score
            self._lacks_training = self._averaging.lacks_training
            self.local_steps = course.plan.local_steps
            self.out_of_reach = self._training.out_of_reach
            self._has_heard_stop = bool(course.marks[Mark.STOP])
