"""Chooses the checkpoint that a run resumes from, when each machine may have a different one.

A *run* is the set of replicas that train together, and a *job* is one training across restarts.
Each replica loads its own file, and then *enters* the run: it *claims* a step, and its daemon gets
the weights of the replica with the highest step. Usually that is all. But the daemons compare only
steps, so they may pick the weights of an unrelated job. Therefore:

- The *founders*, which start a run together, compare their files afterwards (founders.py). If the
  wrong weights have won, all of them leave, load again and enter again with corrected steps.
- A *joiner*, which comes to a running job, first enters without claiming its steps. If it has more
  steps than the run, it enters again with those that count.

A replica whose weights lose *yields*: it continues like a new replica, and its file is preserved.
The C library makes the decisions (include/weightmesh/resume.h), and this module carries them out.
To *start over* is the user's request for a new job. It has a name, and takes effect only once.

*Quantized* weights descend from an 8-bit copy. If a framework has loaded such weights, the replica
first enters with a lower, *discounted* step, and with its true step only if it still wins.

A Report describes what a replica has loaded. Its `holds` is NOTHING for a new model, CHECKPOINT or
NAMED_FILE for the file of Mesh(checkpoint=) or Mesh(resume=), WEIGHTS if the script has loaded
them, or UNUSABLE with a `problem`. Its `continues_job` is false for the mere base of a new job.

`entry` is the result of entering. Its `step` is that of the weights that have won, `in_mesh` is
false without a daemon, and `start_id` is nonzero only for founders. `tracker` keeps the run's job.
"""

from __future__ import annotations

import logging
import os
import secrets
from typing import TYPE_CHECKING, Any

from .._base.job import FIRST_VARIABLE, Job, number_of
from .._base.model_version import ModelVersion, VersionTracker
from .._model.protocol import ModelWeights
from .._native import declarations as c
from .._native.course import STEP_MAX
from .._native.resume import Choice, count_steps
from .._native.transfer import TransferError
from .._state.handover import read_blob
from .._state.parts import State
from .._storage.entries import UnfitCheckpoint
from .founders import Report, choose, describe_refusal, discounted_step, gather
from .loader import UNUSABLE_STEP, Loader, Start
from .overwrite_guard import OverwriteGuard
from .resume_options import ResumeOptions

if TYPE_CHECKING:
    from .._native.replica import Replica
    from .._native.result import Result
    from .._state.handover import Handover
    from .initial_model import InitialModel

_log = logging.getLogger("weightmesh")

# How often a replica enters before it gives up. Each correction above costs one more entry, so only
# replicas that keep coming and going reach this limit.
ENTRIES_MAX = 5
# A replica that starts over claims this step, so that its fresh weights win against all files.
_START_OVER_STEP = STEP_MAX // 2
_LOST_WEIGHTS = (
    "replicas joined or left while the checkpoints were being compared, so nothing has started. "
    "No file has changed: start again"
)


class EnterAgain(Exception):
    """Raised on all ranks: leave the run, call `plan_next`, and enter again.

    For a joiner, `args` has the number of its steps that count, and the run's start-over name.
    """


class Resumption:
    """The resume logic of one Mesh. All ranks call each method together, except `prepare_join`.

    The Mesh calls `load`, enters the run, and calls `resolve_start`. It repeats that after each
    EnterAgain. Finally it calls `make_overwrite_guard` and `saved_version`.
    """

    def __init__(
        self,
        options: ResumeOptions,
        weights: ModelWeights,
        state: State,
        initial_model: InitialModel | None,
    ) -> None:
        self._options, self._weights = options, weights
        self._loader = Loader(options, weights, state, initial_model)
        self.has_paths = options.checkpoint is not None or options.resume is not None
        # The name of the user's request. It is cleared if the job turns out to be training already.
        self._requested_start_over = options.start_over
        self._followed_start_over = ""  # the name under which the founders have started over

        # What this replica has loaded.
        self._loaded, self._report = Start(0), Report()

        # What it claims at its next entry.
        self._claim: Start | None = None  # None: `load` must read the disk
        # How many loaded steps do not count for this run. None: derive it from the run's name.
        self._outside_steps: int | None = None
        # This founder has yielded, and may hold another job's weights until a peer's replace them.
        self._needs_peer_weights = False
        self.needs_run_job = False  # as a joiner, learn the run's job before claiming any steps

    # --- before an entry ---

    def load(self) -> Start:
        """Loads the replica's file if necessary, and returns what to enter with.

        Raises the errors of read_checkpoint. An unusable `checkpoint` is not an error yet, because
        another replica may have a good one.
        """
        if self._claim is None:
            self._claim = self._read()
            self._weights.take_loads()  # our own load must not count as one by the script
            self._weights.note_buffers()
            # The steps of a file count only if it is of the run's job. A made-up step must not win
            # against a run that is training. So both wait until `prepare_join` has seen the run.
            claims_file_steps = self._claim.step > 0 and self._report.holds != c.Holding.WEIGHTS
            claims_made_up_step = self._claim.step == _START_OVER_STEP or self._is_discounted()
            self.needs_run_job = claims_file_steps or claims_made_up_step
        return self._claim

    def _is_discounted(self) -> bool:
        """Whether we enter with a lower step than we have, because our weights are quantized."""
        return self._claim is not None and 0 < self._claim.step < self._loaded.step

    def outside_steps(self, run_id: str, version: ModelVersion | None) -> int:
        """How many of the loaded steps were not trained with this run, and so do not count."""
        if self._outside_steps is not None:
            return self._outside_steps
        if self._report.holds == c.Holding.UNUSABLE:
            return UNUSABLE_STEP
        return version.steps_outside(run_id) if version else 0

    def _read(self) -> Start:
        """Loads this replica's file, and returns what it claims at first."""
        options, name = self._options, self._requested_start_over
        starts_over = bool(name) and not self._loader.has_started_over(name)
        self._loaded, self._report = self._loader.load(ignores_checkpoint=starts_over)
        if options.is_quantized and not options.keeps_own:
            return Start(discounted_step(self._loaded.step))
        return Start(_START_OVER_STEP) if starts_over else self._loaded

    # --- as a joiner ---

    def prepare_join(self, tracker: VersionTracker, blob: bytes) -> bool:
        """Called with the run's metadata, its `blob`, before the run's weights replace ours.

        Returns True to continue, or raises EnterAgain if this replica may be ahead of the run.
        """
        if not self.needs_run_job or self._claim is None or self._weights.ranks.rank > 0:
            return True
        record, run_id = read_blob(blob), tracker.run_id
        # We are ahead of the run, or cannot tell, so ask the library how many of our steps count.
        if record is None or self._claim.step > record["step"]:
            job, is_resumed = (record or {}).get("job", (Job(0), False))
            number, request, _ = job  # the fields of a Job; `request` is its start-over name
            began_with = c.Holding.CHECKPOINT if is_resumed else c.Holding.NOTHING
            run = c.Holder(holds=began_with, job=number, started_over=number_of(request))
            raise EnterAgain(count_steps(self._report.holder(run_id), run), request)
        return True

    def plan_next(self, again: EnterAgain) -> None:
        """Chooses the step for a joiner's next entry. For founders `resolve_start` does that."""
        if not again.args:  # a founder's
            return
        counted, runs_request = again.args
        # The run is already training, so it is too late to start over.
        if self._claim is not None and self._claim.step == _START_OVER_STEP:
            if runs_request != self._requested_start_over and self._weights.ranks.rank == 0:
                _log.warning("this replica joins a run that trains, instead of starting over")
            self._requested_start_over = ""
            self._claim = None
        elif self._is_discounted():  # the quantized weights have won despite the discount
            self._claim = self._loaded
            self.needs_run_job = False
        elif self._report.problem:  # the file is unusable, so enter as a new replica
            self._claim_nothing()
            self.needs_run_job = False
        elif self._claim is not None:
            self._outside_steps = self._claim.step - counted
            self.needs_run_job = False
            if not counted:  # none of our steps counts, so the run's weights replace ours
                self._loader.discard()

    # --- after an entry ---

    def note_replaced(self) -> None:
        """Records that entering the run has overwritten this replica's weights.

        Quantized weights came from a framework and cannot be loaded again, so they are now lost.
        """
        if self._is_discounted():
            self._report = self._report._replace(holds=c.Holding.NOTHING)

    def resolve_start(
        self,
        replica: Replica,
        handover: Handover,
        tracker: VersionTracker,
        entry: Result,
        step: int,
    ) -> bool:
        """Finds out which job the run belongs to, after this replica has entered with `step`.

        Returns whether this replica yields. Raises EnterAgain if the daemons chose the wrong
        weights, TransferError if a founder is lost, and ValueError if the run must not start.
        """
        self.needs_run_job = False
        ranks = self._weights.ranks
        new_job = ranks.on_first(lambda: entry.start_id or secrets.randbits(64))
        own = self._report_entry(replica, step)
        tracker.request = self._options.start_over
        # Only founders get a start_id. A joiner gets the run's job together with its weights.
        if entry.in_mesh and not entry.start_id:
            _set_job(tracker, own, new_job)
            return False
        if not entry.step:  # no founder has trained weights, so a new job begins
            if self._needs_peer_weights:  # the founder to which we have yielded is gone
                raise RuntimeError(_LOST_WEIGHTS)
            tracker.take_job(Job(new_job, self._followed_start_over), is_resumed=False)
            return False
        try:
            reports = ranks.on_first(
                lambda: _gather_reports(own, replica, handover, tracker, entry)
            )
        except TransferError as error:
            # A founder is lost. Only a replica with a file can get its own weights back.
            if own.holds not in (c.Holding.CHECKPOINT, c.Holding.NAMED_FILE):
                raise
            self._claim = None  # the weights may be another founder's by now
            raise EnterAgain from error
        own_index = [each.replica for each in reports].index(own.replica)
        choice = choose(reports, tracker.run_id, entry.step)
        if refusal := describe_refusal(reports, choice):
            raise UnfitCheckpoint(refusal)
        yields, best = choice.yields[own_index], reports[choice.best]
        if yields and not self._loader.is_discarded:
            self._loader.discard()
        # `enters_again` says that the daemons have handed out other weights than the `best`.
        if choice.verdict == c.StartVerdict.RESUME and not choice.enters_again:
            _set_job(tracker, best, new_job)
            return yields
        if choice.verdict == c.StartVerdict.START_OVER:
            replica.on_all(lambda: _copy_state(replica, handover, entry, step))
            self._start_over(Job(new_job, best.starts_over), yields)
        else:
            self._correct_claim(choice, reports, yields)
        raise EnterAgain

    def make_overwrite_guard(self, tracker: VersionTracker, has_dropped: bool) -> OverwriteGuard:
        """Call it after the last entry. Tells the guard which files to preserve, and warns of them.

        `has_dropped` says that the run's weights have replaced ones with more steps.
        """
        return self._loader.make_overwrite_guard(self._report, tracker, has_dropped)

    def saved_version(self, tracker: VersionTracker) -> ModelVersion | None:
        """The version in the `checkpoint` file, if that file belongs to the run's job."""
        return self._loader.saved_version(self._report, tracker)

    def _report_entry(self, replica: Replica, step: int) -> Report:
        """Our report for the other founders, after an entry with `step`."""
        own = self._report._replace(
            starts_over=self._requested_start_over,
            is_first=os.environ.get(FIRST_VARIABLE) == "1",
            replica=replica.options.replica_name.decode(),
            entered_step=step,
        )
        # We have claimed step 0, yet entered with more. That happens if the script has loaded
        # trained weights without naming their step (_state/pretrained.py). They begin a new job.
        if step and self._claim == Start(0):
            own = own._replace(holds=c.Holding.WEIGHTS, step=step, continues_job=False)
        return own

    def _correct_claim(self, choice: Choice, reports: list[Report], yields: bool) -> None:
        """Sets what this founder claims at its next entry, so that the chosen weights win."""
        if choice.verdict == c.StartVerdict.BEGIN:  # no founder has a usable trained model
            self._warn_of_beginning(reports)
            self._claim_nothing()
        elif yields:
            self._claim_nothing()
            self._needs_peer_weights = True
        elif self._is_discounted():  # our quantized weights have won, so claim their true step
            self._claim = self._loaded
        elif self._report.path:  # our file is still needed, but the entry has overwritten the model
            self._claim = None
            self._outside_steps = 0
            self._needs_peer_weights = False
        else:  # our weights are needed, but there is no file from which to load them again
            raise RuntimeError(_LOST_WEIGHTS)

    def _claim_nothing(self) -> None:
        """Makes the next entry that of a new replica."""
        self._claim = Start(step=0)
        self._outside_steps = 0

    def _start_over(self, job: Job, yields: bool) -> None:
        """Prepares the next entry, with which the new `job` begins."""
        self._followed_start_over = job.start_over
        self._outside_steps = 0
        self._needs_peer_weights = False
        self._claim = Start(0) if yields else self._loaded
        step = self._claim.step
        holds = c.Holding.NOTHING if yields else c.Holding.WEIGHTS
        self._report = Report(
            holds, step=step, shared_step=step, job=job.number, started_over=job.start_over
        )

    def _warn_of_beginning(self, reports: list[Report]) -> None:
        names = ", ".join(each.replica for each in reports if each.problem)
        if not self._report.problem and self._weights.ranks.rank == 0:
            _log.warning("the job begins at step 0: the only files, of %s, are unusable", names)


def _gather_reports(
    own: Report,
    replica: Replica,
    handover: Handover,
    tracker: VersionTracker,
    entry: Result,
) -> list[Report]:
    """Exchanges the founders' reports. Each broadcast needs a transfer id of its own."""
    count = replica.replicas() if entry.start_id else 1

    def broadcast(number: int, priority: int, value: Any) -> Any:
        transfer_id = entry.start_id ^ ((number + 1) << 48)
        return handover.broadcast(transfer_id, count, priority, value)

    with replica.waiting:
        return gather(own, count, tracker.run_id, entry.step, broadcast)


def _copy_state(replica: Replica, handover: Handover, entry: Result, step: int) -> None:
    """After a start-over, replaces the optimizer state that was loaded from old files."""
    if entry.start_id:
        with replica.waiting:
            handover.start(
                entry.start_id, replica.replicas(), step, entry.step, may_differ=True, course=None
            )


def _set_job(tracker: VersionTracker, best: Report, new_number: int) -> None:
    """Sets the run's job: that of the `best` report if it continues one, or else a new job."""
    is_file = best.holds in (c.Holding.CHECKPOINT, c.Holding.NAMED_FILE)
    if best.job and best.continues_job and best.holds != c.Holding.UNUSABLE:
        tracker.take_job(Job(best.job, best.started_over), is_resumed=is_file)
    elif best.holds == c.Holding.WEIGHTS and best.continues_job:
        # Only the run's name outlasts a restart of a script that loads its own files.
        tracker.take_job(Job(number_of(tracker.run_id)), is_resumed=False)
    else:
        tracker.take_job(Job(new_number), is_resumed=False)
