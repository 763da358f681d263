"""Chooses the checkpoint that a run resumes from, when each machine may have a different one.

A *run* is the set of replicas that train together, and a *job* is one training across restarts.
Each replica loads its own file, and then *enters* the run: it tells its daemon its step, and gets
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

import functools
import logging
import os
import secrets
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, Sequence

from .._folder import FolderLock
from .._job import FIRST_VARIABLE, START_OVER_VARIABLE, Job, number_of
from .._model.protocol import ModelWeights
from .._model_version import ModelVersion, VersionTracker
from .._native.course import STEP_MAX
from .._native.resume import Holder, Holding, Verdict, count_steps
from .._native.transfer import TransferError
from .._state.handover import read_blob
from .._state.parts import State
from .._state.values import is_tensor
from .entries import Checkpoint, FatalCheckpoint, Header, UnfitCheckpoint
from .fallbacks import find_best
from .format import find_header, header_reader, read_checkpoint, reading
from .founders import Report, choose, describe_refusal, discounted_step, gather, report_of
from .lease import UrlLock
from .locations import Location, LocationLike, locate, resolved
from .overwrite_guard import OverwriteGuard
from .url import Url

if TYPE_CHECKING:
    from .._native.replica import Replica, Result
    from .._state.handover import Handover
    from .initial_model import InitialModel

_log = logging.getLogger("weightmesh")

# How often a replica enters before it gives up. Each correction above costs one more entry, so only
# replicas that keep coming and going reach this limit.
ENTRIES_MAX = 5
# Pseudo steps. The founders compare their files only if one of them enters with a step above 0. A
# replica with an unusable file claims the lowest such step, so that any other weights win. One that
# was told to start over claims the highest, so that its fresh weights win.
_UNUSABLE_STEP, _START_OVER_STEP = 1, STEP_MAX // 2


class ResumeOptions(NamedTuple):
    """The arguments of Mesh that concern resuming."""

    checkpoint: Location | None
    resume: LocationLike | None
    start_over: str
    start_step: int
    keeps_own: bool  # init="own": the replicas begin with different weights
    local: Sequence[str]  # names of tensors that each replica keeps for itself
    is_quantized: bool = False  # the weights that the script has loaded for `start_step`


class Start(NamedTuple):
    """What a replica tells the daemon and the sync schedule when it enters the run."""

    step: int
    record: dict[str, Any] | None = None  # the saved state of the sync schedule
    version: ModelVersion | None = None  # of the file that it has loaded


class EnterAgain(Exception):
    """Raised on all ranks: leave the run, call `plan_next`, and enter again.

    For a joiner, `args` has the number of its steps that count, and the run's start-over name.
    """


def read_start_over(name: object, checkpoint: object) -> str:
    """Returns the start-over name from the launcher or from Mesh's argument; empty if none."""
    if name is not None and not isinstance(name, str):
        raise TypeError(
            f'start_over is {name!r}; it must be a name, such as "second-try". A job starts over '
            "once for each name, so that a restart still resumes it"
        )
    found = os.environ.get(START_OVER_VARIABLE) or name or ""
    if found and checkpoint is None:
        _log.warning(
            "starting over concerns only Mesh(checkpoint=) and the callbacks. For other "
            "checkpoints, name a new folder on all machines"
        )
    return found if checkpoint is not None else ""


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
        self._options, self._weights, self._state = options, weights, state
        self._initial_model = initial_model
        # Cleared if the job turns out to be training already.
        self._start_over_name = options.start_over
        self._report = Report()  # describes what this replica has loaded
        self._start: Start | None = None  # None: `load` must read the disk
        # How many loaded steps do not count for this run. None: derive it from the run's name.
        self._outside_steps: int | None = None
        self._own_start = Start(0)  # what was really loaded; `_start` may claim another step
        self._started_over = ""  # the start-over name that the founders have followed
        self._needs_donor = False  # our weights may be another job's, so a peer must replace them
        # The initial values of the `local` tensors. No peer could restore these if we yield.
        self._local: dict[str, Any] | None = None
        self.has_paths = options.checkpoint is not None or options.resume is not None
        self.needs_run_job = False  # as a joiner, learn the run's job before claiming any steps
        self._has_yielded = self._has_read_fallback = False
        self._header: Header | None = None  # of the file that was loaded, or that failed to load

    # --- before an entry ---

    def load(self) -> Start:
        """Loads the replica's file if necessary, and returns what to enter with.

        Raises the errors of read_checkpoint. An unusable `checkpoint` is not an error yet, because
        another replica may have a good one.
        """
        if self._start is None:
            self._start = self._read()
            self._weights.take_loads()  # our own load must not count as one by the script
            self._weights.note_buffers()
            self.needs_run_job = self._start.step > 0 and self._report.holds != Holding.WEIGHTS
            self.needs_run_job |= self._start.step == _START_OVER_STEP or self._is_discounted()
        return self._start

    def _is_discounted(self) -> bool:
        """Whether we enter with a lower step than we have, because our weights are quantized."""
        return self._start is not None and 0 < self._start.step < self._own_start.step

    def outside_steps(self, run_id: str, version: ModelVersion | None) -> int:
        """How many of the loaded steps were not trained with this run, and so do not count."""
        if self._outside_steps is not None:
            return self._outside_steps
        if self._report.holds == Holding.UNUSABLE:
            return _UNUSABLE_STEP
        return version.steps_outside(run_id) if version else 0

    def _read(self) -> Start:
        """Loads `checkpoint`, or else `resume`, or else keeps the script's weights."""
        options, name = self._options, self._start_over_name
        header = self._peek(self._best_file(options.checkpoint)) if name else None
        # A trained checkpoint that bears this name shows that the request has been carried out.
        has_started_over = header and header.version.step and header.job.start_over == name
        starts_over = bool(name) and not has_started_over
        start = None if starts_over else self._read_checkpoint()
        if start is None and options.resume is not None:
            start = self._read_file(locate(options.resume), Holding.NAMED_FILE)
        if start is None:
            start = Start(options.start_step)
            holds = Holding.WEIGHTS if start.step else Holding.NOTHING
            self._report = Report(holds, start.step, start.step, is_quantized=options.is_quantized)
        self._own_start = start
        if options.is_quantized and not options.keeps_own:
            return Start(discounted_step(start.step))
        return Start(_START_OVER_STEP) if starts_over else start

    def _read_checkpoint(self) -> Start | None:
        """Loads the file of Mesh(checkpoint=). An unusable one is only noted in our report."""
        path = self._options.checkpoint
        try:
            return None if path is None else self._read_file(path, Holding.CHECKPOINT)
        except FatalCheckpoint:
            raise
        except (UnfitCheckpoint, OSError) as error:
            self._header = self._peek(path)
            report = report_of(self._header, Holding.UNUSABLE, str(path))
            is_own_text = isinstance(error, UnfitCheckpoint)
            problem = str(error) if is_own_text else f"cannot read the checkpoint: {error}"
            self._report = report._replace(problem=problem)
            return Start(_UNUSABLE_STEP)

    def _read_file(self, named: Location, holds: Holding) -> Start | None:
        """Loads the file or its better fallback into the model and `state`. None: it is missing."""
        weights, state, path = self._weights, self._state, self._best_file(named)
        if path != named and not self._has_read_fallback and weights.ranks.rank == 0:
            _log.warning("this replica reads %s, which has more training than %s", path, named)
        self._has_read_fallback = path != named
        if self._local is None:
            self._local = {name: value.clone() for name, value in self._local_tensors().items()}
        found: Checkpoint | None = weights.holders.on_first(
            lambda: read_checkpoint(path, weights.model)
        )
        # Of the replicas that share this file, only one may continue its data loaders.
        state.readers.claim(_lock_of_readers(named), weights.ranks)
        if found is None:
            return None
        if self._initial_model is not None:
            self._initial_model.note_resume(found.state)
        # Gives all ranks the model that rank 0 has loaded.
        weights.equalize(has_resumed=True)
        with weights.masters_follow():
            state.resume(found.state, follows_edits=holds == Holding.CHECKPOINT)
        # With a `checkpoint` of its own, a file from `resume` is only the base of a new job.
        is_base = holds == Holding.NAMED_FILE and self._options.checkpoint is not None
        if holds == Holding.NAMED_FILE and self._options.keeps_own:
            holds = Holding.WEIGHTS  # the script may mix the models of several jobs
        header = self._peek(path)
        if found.job is not None or header is None:  # a peer may have replaced the file since
            job = found.job or Job.of_run(found.version.run_id)
            header = Header(found.version, job, found.saved_at)
        self._header = header
        report = report_of(header, holds, str(path))
        self._report = report._replace(continues_job=not is_base)
        return Start(found.version.step, found.course, found.version)

    def _best_file(self, named: Any) -> Location:
        """The file with the most training: `named`, or a fallback that a failed write has left."""
        find = functools.partial(find_header, header_reader(self._weights.model))
        with reading(named):
            best: Location = self._weights.ranks.on_first(lambda: find_best(named, find))
        return best

    def _peek(self, path: Any) -> Header | None:
        """The header of the checkpoint at `path`, read by rank 0; None if there is none."""
        peek = header_reader(self._weights.model)

        def read() -> Header | None:
            with reading(path):
                return find_header(peek, path)

        header: Header | None = self._weights.ranks.on_first(read)
        return header

    # --- as a joiner ---

    def prepare_join(self, tracker: VersionTracker, blob: bytes) -> bool:
        """Called with the run's metadata, its `blob`, before the run's weights replace ours.

        Returns True to continue, or raises EnterAgain if this replica may be ahead of the run.
        """
        if not self.needs_run_job or self._start is None or self._weights.ranks.rank > 0:
            return True
        record, run_id = read_blob(blob), tracker.run_id
        # We are ahead of the run, or cannot tell, so ask the library how many of our steps count.
        if record is None or self._start.step > record["step"]:
            (number, request, _), is_resumed = (record or {}).get("job", (Job(0), False))
            began_with = Holding.CHECKPOINT if is_resumed else Holding.NOTHING
            run = Holder(holds=began_with, job=number, started_over=number_of(request))
            raise EnterAgain(count_steps(self._report.holder(run_id), run), request)
        return True

    def plan_next(self, again: EnterAgain) -> None:
        """Chooses the step for a joiner's next entry. For founders `resolve_start` does that."""
        if not again.args:
            return
        counted, runs_request = again.args
        # The run is already training, so it is too late to start over.
        if self._start is not None and self._start.step == _START_OVER_STEP:
            if runs_request != self._start_over_name and self._weights.ranks.rank == 0:
                _log.warning("this replica joins a run that trains, instead of starting over")
            self._start_over_name, self._start = "", None
        elif self._is_discounted():  # the quantized weights have won despite the discount
            self._start, self.needs_run_job = self._own_start, False
        elif self._report.problem:  # the file is unusable, so enter as a new replica
            self._start, self._outside_steps, self.needs_run_job = Start(0), 0, False
        elif self._start is not None:
            self._outside_steps, self.needs_run_job = self._start.step - counted, False
            if not counted:
                self._forget_file()

    # --- after an entry ---

    def note_replaced(self) -> None:
        """Records that entering the run has overwritten this replica's weights."""
        if self._is_discounted():
            self._report = self._report._replace(holds=Holding.NOTHING)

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
        self.needs_run_job, ranks = False, self._weights.ranks
        number = ranks.on_first(lambda: entry.start_id or secrets.randbits(64))
        own = self._report._replace(
            starts_over=self._start_over_name,
            is_first=os.environ.get(FIRST_VARIABLE) == "1",
            replica=replica.options.replica_name.decode(),
            entered_step=step,
        )
        # A new replica whose optimizer has trained enters with a pseudo step.
        if step and self._start == Start(0):
            own = own._replace(holds=Holding.WEIGHTS, step=step, continues_job=False)
        tracker.request = self._options.start_over
        # Only founders get a start_id. A joiner gets the run's job together with its weights.
        if entry.in_mesh and not entry.start_id:
            self._take_job(tracker, own, number)
            return False
        if not entry.step:  # no founder has trained weights, so a new job begins
            if self._needs_donor:
                raise RuntimeError(_LOST_WEIGHTS)
            tracker.take_job(Job(number, self._started_over), is_resumed=False)
            return False
        try:
            reports = ranks.on_first(lambda: self._gather(own, replica, handover, tracker, entry))
        except TransferError as error:
            # A founder is lost. Only a replica with a file can get its own weights back.
            if own.holds not in (Holding.CHECKPOINT, Holding.NAMED_FILE):
                raise
            self._start = None  # the weights may be another founder's by now
            raise EnterAgain from error
        own_index = next((k for k, x in enumerate(reports) if x.replica == own.replica), None)
        if own_index is None:  # only the highest report was sent, and we agree with it
            own_index, reports = 1, [*reports, own]
        choice = choose(reports, tracker.run_id, entry.step)
        if refusal := describe_refusal(reports, choice):
            raise UnfitCheckpoint(refusal)
        yields, best = choice.yields[own_index], reports[choice.best]
        if yields and not self._has_yielded:
            self._forget_file()
        # `enters_again` says that the daemons have handed out other weights than the `best`.
        if choice.verdict == Verdict.RESUME and not choice.enters_again:
            self._take_job(tracker, best, number)
            return yields
        # All founders enter again. Each case sets what this one claims then.
        if choice.verdict == Verdict.START_OVER:
            replica.on_all(lambda: self._copy_state(replica, handover, entry, step))
            self._start_over(Job(number, best.starts_over), yields)
        elif choice.verdict == Verdict.BEGIN:
            self._warn_of_beginning(reports)
            self._start, self._outside_steps = Start(0), 0
        elif yields:
            self._start, self._outside_steps, self._needs_donor = Start(0), 0, True
        elif self._is_discounted():
            self._start = self._own_start
        elif own.path:  # our file is still needed, and the entry has overwritten its weights
            self._start, self._outside_steps, self._needs_donor = None, 0, False
        else:
            raise RuntimeError(_LOST_WEIGHTS)
        raise EnterAgain

    def make_overwrite_guard(self, tracker: VersionTracker, has_dropped: bool) -> OverwriteGuard:
        """Call it after the last entry. Tells the guard which files to preserve, and warns of them.

        `has_dropped` says that the run's weights have replaced ones with more steps.
        """
        overwrite_guard = OverwriteGuard(tracker, header_reader(self._weights.model))
        report, path = self._report, self._options.checkpoint
        # Our own job's quantized file has merely lost against exact weights, so it is not kept.
        is_outranked = report.is_quantized and report.job == tracker.job.number
        has_lost = (self._has_yielded or has_dropped) and not is_outranked
        if has_lost or report.problem:
            overwrite_guard.rejected = self._header
        overwrite_guard.loaded, self._local = self._header, None
        if self._weights.ranks.rank > 0:
            return overwrite_guard
        # The job began with a request to start over, so the user expects the file to be dropped.
        is_explicit = tracker.job.start_over not in ("", report.started_over)
        if report.problem:
            _log.warning("this replica does without its file, and keeps it: %s", report.problem)
        elif overwrite_guard.rejected and report.path and report.continues_job and not is_explicit:
            _log.warning(
                "the run keeps its own model, because %s is of another job or was trained alone "
                "(run %s, step %d). That file is kept. To resume from it, start a new job in which "
                "no replica has a different checkpoint",
                *(report.path, report.run_id, report.step),
            )
        if path is not None:
            overwrite_guard.clear(resolved(path))
        return overwrite_guard

    def saved_version(self, tracker: VersionTracker) -> ModelVersion | None:
        """The version in the `checkpoint` file, if that file belongs to the run's job."""
        is_own = self._report.holds == Holding.CHECKPOINT and not self._has_yielded
        is_of_job = is_own and self._report.job == tracker.job.number
        is_there = is_of_job and not self._has_read_fallback
        return self._header.version if is_there and self._header else None

    def _gather(
        self,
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

    def _copy_state(self, replica: Replica, handover: Handover, entry: Result, step: int) -> None:
        """After a start-over, replaces the optimizer state that was loaded from old files."""
        if entry.start_id:
            with replica.waiting:
                handover.start(entry.start_id, replica.replicas(), step, entry.step, True, None)

    def _start_over(self, job: Job, yields: bool) -> None:
        """Prepares the next entry, with which the new `job` begins."""
        self._started_over, self._outside_steps, self._needs_donor = job.start_over, 0, False
        self._start = Start(0) if yields else self._own_start
        step = self._start.step
        holds = Holding.NOTHING if yields else Holding.WEIGHTS
        self._report = Report(holds, step, step, job.number, started_over=job.start_over)

    def _take_job(self, tracker: VersionTracker, best: Report, new_number: int) -> None:
        """Sets the run's job: that of the `best` report if it continues one, or else a new job."""
        is_file = best.holds in (Holding.CHECKPOINT, Holding.NAMED_FILE)
        if best.job and best.continues_job and best.holds != Holding.UNUSABLE:
            tracker.take_job(Job(best.job, best.started_over), is_resumed=is_file)
        elif best.holds == Holding.WEIGHTS and best.continues_job:
            # Only the run's name outlasts a restart of a script that loads its own files.
            tracker.take_job(Job(number_of(tracker.run_id)), is_resumed=False)
        else:
            tracker.take_job(Job(new_number), is_resumed=False)

    def _forget_file(self) -> None:
        """Yields. Resets what the run's weights and state will not replace: loaders and `local`."""
        self._has_yielded = True
        self._state.readers.restore_initial()
        with self._weights.masters_follow():
            for name, value in self._local_tensors().items():
                first = (self._local or {}).get(name)
                if first is not None and first.shape == value.shape:
                    value.copy_(first)

    def _local_tensors(self) -> dict[str, Any]:
        local = self._options.local
        if not local:
            return {}
        from .._model.unmixed import matches  # it needs PyTorch

        patterns = [local] if isinstance(local, str) else local
        entries = self._weights.model.state_dict().items()
        return {k: value for k, value in entries if matches(k, patterns) and is_tensor(value)}

    def _warn_of_beginning(self, reports: list[Report]) -> None:
        names = ", ".join(each.replica for each in reports if each.problem)
        if not self._report.problem and self._weights.ranks.rank == 0:
            _log.warning("the job begins at step 0: the only files, of %s, are unusable", names)


def _lock_of_readers(path: Location) -> FolderLock | UrlLock:
    """The lock that decides which replica resumes the data loaders of a shared checkpoint."""
    if isinstance(path, Url):
        return UrlLock(path, "data")
    file = Path(os.path.abspath(path))
    return FolderLock(file.parent, f"{file.name}.data")


_LOST_WEIGHTS = (
    "replicas joined or left while the checkpoints were being compared, so nothing has started. "
    "No file has changed: start again"
)
