"""Resumption: what a replica loads before it enters its run, and which job the run turns out to be.

A replica loads its own file, and enters. Usually that is all. But the daemons know only steps. If
they have chosen the wrong weights, the founders leave, load again, and enter once more. A joiner
does that if it has more steps than the run. The library decides all this: see resume.h.

Weights that a framework has loaded cannot be loaded again. So quantized ones first enter with a
*discounted* step, and with their true step only if they have won all the same.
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
from .._native.course import STEP_MAX
from .._native.resume import Holder, Holding, Verdict, count_steps
from .._native.transfer import TransferError
from .._model_version import ModelVersion, VersionTracker
from .._state.handover import read_blob
from .._state.parts import State
from .._state.values import is_tensor
from .entries import Checkpoint, FatalCheckpoint, Header, UnfitCheckpoint
from .format import find_header, header_reader, read_checkpoint, reading
from .founders import Report, choose, describe_refusal, discounted_step, gather, report_of
from .lease import UrlLock
from .locations import Location, locate, resolved
from .overwrite_guard import OverwriteGuard
from .fallbacks import find_best
from .url import Url

if TYPE_CHECKING:
    from .initial_model import InitialModel

_log = logging.getLogger("weightmesh")

ENTRIES_MAX = 5
# The founders meet only if one has a step. The first lets all other weights win, the second none.
_UNUSABLE_STEP, _START_OVER_STEP = 1, STEP_MAX // 2


class ResumeOptions(NamedTuple):
    """Arguments of Mesh."""

    checkpoint: Location | None
    resume: Any
    start_over: str
    start_step: int
    keeps_own: bool  # init="own"
    local: Sequence[str]
    is_quantized: bool = False  # the weights of `start_step`


class Start(NamedTuple):
    """With what a replica enters."""

    step: int
    record: Any = None  # of the course
    version: ModelVersion | None = None  # of the file that it has loaded


class EnterAgain(Exception):
    """All ranks get it. A joiner's has its steps that count, and the run's request."""


def read_start_over(name: Any, checkpoint: Any) -> str:
    """The name of the request to start over; empty if there is none."""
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
    """All ranks have one, and call its methods together. Only `prepare_join` is an exception."""

    def __init__(
        self, options: ResumeOptions, weights: Any, state: State, initial_model: InitialModel | None
    ) -> None:
        self._options, self._weights, self._state, self._initial_model = (
            options,
            weights,
            state,
            initial_model,
        )
        self._request = options.start_over  # until it is clear that the job is under way
        self._report = Report()
        self._start: Start | None = None  # None: `load` must read the disk
        self._outside_steps: int | None = None  # None: as the name of the run tells
        self._own_start = Start(0)  # what it has loaded, whatever step it claims
        self._started_over = ""  # the request that the founders have followed
        self._needs_donor = False  # the weights may be of another job
        self._local: dict[str, Any] | None = None  # what no peer can give back, before any load
        self.has_paths = options.checkpoint is not None or options.resume is not None
        self.needs_run_job = False  # as a joiner it must first learn the run's job
        self._has_yielded = self._has_read_fallback = False
        self._header: Header | None = None  # of the file that it has loaded, or tried to

    # --- before an entry ---

    def load(self) -> Start:
        """Raises what read_checkpoint does, except for trouble that the other replicas can mend."""
        if self._start is None:
            self._start = self._read()
            self._weights.take_loads()  # an earlier entry watches for the script's loads
            self._weights.note_buffers()
            self.needs_run_job = self._start.step > 0 and self._report.holds != Holding.WEIGHTS
            self.needs_run_job |= self._start.step == _START_OVER_STEP or self._is_discounted()
        return self._start

    def _is_discounted(self) -> bool:
        return self._start is not None and 0 < self._start.step < self._own_start.step

    def outside_steps(self, run_id: str, version: ModelVersion | None) -> int:
        if self._outside_steps is not None:
            return self._outside_steps
        if self._report.holds == Holding.UNUSABLE:
            return _UNUSABLE_STEP
        return version.steps_outside(run_id) if version else 0

    def _read(self) -> Start:
        options, request = self._options, self._request
        header = self._peek(self._best_file(options.checkpoint)) if request else None
        starts_over = bool(request) and not (
            header and header.version.step and header.job.start_over == request
        )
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
        weights, state, path = self._weights, self._state, self._best_file(named)
        if path != named and not self._has_read_fallback and weights.ranks.rank == 0:
            _log.warning("this replica reads %s, which has more training than %s", path, named)
        self._has_read_fallback = path != named
        if self._local is None:
            self._local = {name: value.clone() for name, value in self._local_tensors().items()}
        found: Checkpoint | None = weights.holders.on_first(
            lambda: read_checkpoint(path, weights.model)
        )
        state.readers.claim(_lock_of_readers(named), weights.ranks)
        if found is None:
            return None
        if self._initial_model is not None:
            self._initial_model.note_resume(found.state)
        weights.equalize(has_resumed=True)
        with weights.masters_follow():
            state.resume(found.state, follows_edits=holds == Holding.CHECKPOINT)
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
        find = functools.partial(find_header, header_reader(self._weights.model))
        with reading(named):
            best: Location = self._weights.ranks.on_first(lambda: find_best(named, find))
        return best

    def _peek(self, path: Any) -> Header | None:
        peek = header_reader(self._weights.model)

        def read() -> Header | None:
            with reading(path):
                return find_header(peek, path)

        header: Header | None = self._weights.ranks.on_first(read)
        return header

    # --- as a joiner ---

    def prepare_join(self, tracker: VersionTracker, blob: bytes) -> bool:
        """True, or raises EnterAgain if this replica may have more steps than the run."""
        if not self.needs_run_job or self._start is None or self._weights.ranks.rank > 0:
            return True
        record, run_id = read_blob(blob), tracker.run_id
        if record is None or self._start.step > record["step"]:
            (number, request, _), is_resumed = (record or {}).get("job", (Job(0), False))
            began_with = Holding.CHECKPOINT if is_resumed else Holding.NOTHING
            run = Holder(holds=began_with, job=number, started_over=number_of(request))
            raise EnterAgain(count_steps(self._report.holder(run_id), run), request)
        return True

    def plan_next(self, again: EnterAgain) -> None:
        if not again.args:
            return
        counted, runs_request = again.args
        if self._start is not None and self._start.step == _START_OVER_STEP:
            if runs_request != self._request and self._weights.ranks.rank == 0:
                _log.warning("this replica joins a run that trains, instead of starting over")
            self._request, self._start = "", None
        elif self._is_discounted():
            self._start, self.needs_run_job = self._own_start, False
        elif self._report.problem:
            self._start, self._outside_steps, self.needs_run_job = Start(0), 0, False
        elif self._start is not None:
            self._outside_steps, self.needs_run_job = self._start.step - counted, False
            if not counted:
                self._forget_file()

    # --- after an entry ---

    def note_replaced(self) -> None:
        """The entry has changed the weights."""
        if self._is_discounted():
            self._report = self._report._replace(holds=Holding.NOTHING)

    def resolve_start(
        self, replica: Any, handover: Any, tracker: VersionTracker, entry: Any, step: int
    ) -> bool:
        """The replica has come with `step`, and `entry` is the Result. Returns whether it yields.

        Raises EnterAgain, TransferError, and ValueError if nothing may start."""
        self.needs_run_job, ranks = False, self._weights.ranks
        number = ranks.on_first(lambda: entry.start_id or secrets.randbits(64))
        own = self._report._replace(
            starts_over=self._request,
            is_first=os.environ.get(FIRST_VARIABLE) == "1",
            replica=replica.options.replica_name.decode(),
            entered_step=step,
        )
        if step and self._start == Start(0):  # it ranks by its optimizer: see pretrained.py
            own = own._replace(holds=Holding.WEIGHTS, step=step, continues_job=False)
        tracker.request = self._options.start_over
        if entry.in_mesh and not entry.start_id:  # a join brings the run's job with its weights
            self._take_job(tracker, own, number)
            return False
        if not entry.step:
            if self._needs_donor:
                raise RuntimeError(_LOST_WEIGHTS)
            tracker.take_job(Job(number, self._started_over), is_resumed=False)
            return False
        try:
            reports = ranks.on_first(lambda: self._gather(own, replica, handover, tracker, entry))
        except TransferError as error:
            if own.holds not in (Holding.CHECKPOINT, Holding.NAMED_FILE):
                raise
            self._start = None  # the weights may be another founder's by now
            raise EnterAgain from error
        own_index = next((k for k, x in enumerate(reports) if x.replica == own.replica), None)
        if own_index is None:  # it has no objection to the only report
            own_index, reports = 1, [*reports, own]
        choice = choose(reports, tracker.run_id, entry.step)
        if refusal := describe_refusal(reports, choice):
            raise UnfitCheckpoint(refusal)
        yields, best = choice.yields[own_index], reports[choice.best]
        if yields and not self._has_yielded:
            self._forget_file()
        if choice.verdict == Verdict.RESUME and not choice.enters_again:
            self._take_job(tracker, best, number)
            return yields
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
        elif own.path:
            self._start, self._outside_steps, self._needs_donor = None, 0, False
        else:
            raise RuntimeError(_LOST_WEIGHTS)
        raise EnterAgain

    def make_overwrite_guard(self, tracker: VersionTracker, has_dropped: bool) -> OverwriteGuard:
        """The entry is over. `has_dropped`: the run has replaced weights with more steps."""
        overwrite_guard, report = (
            OverwriteGuard(tracker, header_reader(self._weights.model)),
            self._report,
        )
        path = self._options.checkpoint
        is_outranked = report.is_quantized and report.job == tracker.job.number
        if ((self._has_yielded or has_dropped) and not is_outranked) or report.problem:
            overwrite_guard.rejected = self._header
        overwrite_guard.loaded, self._local = self._header, None
        if self._weights.ranks.rank > 0:
            return overwrite_guard
        is_explicit = tracker.job.start_over not in ("", report.started_over)
        if report.problem:
            _log.warning("this replica does without its file, and keeps it: %s", report.problem)
        elif overwrite_guard.rejected and report.path and report.continues_job and not is_explicit:
            _log.warning(
                "the run keeps its own model, because %s is of another job or was trained alone "
                "(run %s, step %d). That file is kept. To go on from it, start a new job in which "
                "no replica has another one",
                *(report.path, report.run_id, report.step),
            )
        if path is not None:
            overwrite_guard.clear(resolved(path))
        return overwrite_guard

    def saved_version(self, tracker: VersionTracker) -> ModelVersion | None:
        """What the file of `checkpoint` holds of the run's job."""
        is_own = self._report.holds == Holding.CHECKPOINT and not self._has_yielded
        is_of_job = is_own and self._report.job == tracker.job.number
        is_there = is_of_job and not self._has_read_fallback
        return self._header.version if is_there and self._header else None

    def _gather(
        self, own: Report, replica: Any, handover: Any, tracker: VersionTracker, entry: Any
    ) -> list[Report]:
        count = replica.replicas() if entry.start_id else 1

        def broadcast(transfer_number: int, rank: int, value: Any) -> Any:
            return handover.broadcast(
                entry.start_id ^ (transfer_number + 1) << 48, count, rank, value
            )

        with replica.waiting:
            return gather(own, count, tracker.run_id, entry.step, broadcast)

    def _copy_state(self, replica: Any, handover: Any, entry: Any, step: int) -> None:
        """All have the new weights. The state of their old files must go, too."""
        if entry.start_id:
            with replica.waiting:
                handover.start(entry.start_id, replica.replicas(), step, entry.step, True, None)

    def _start_over(self, job: Job, yields: bool) -> None:
        self._started_over, self._outside_steps, self._needs_donor = job.start_over, 0, False
        self._start = Start(0) if yields else self._own_start
        step = self._start.step
        holds = Holding.NOTHING if yields else Holding.WEIGHTS
        self._report = Report(holds, step, step, job.number, started_over=job.start_over)

    def _take_job(self, tracker: VersionTracker, best: Report, new_number: int) -> None:
        is_file = best.holds in (Holding.CHECKPOINT, Holding.NAMED_FILE)
        if best.job and best.continues_job and best.holds != Holding.UNUSABLE:
            tracker.take_job(Job(best.job, best.started_over), is_resumed=is_file)
        elif best.holds == Holding.WEIGHTS and best.continues_job:
            # Only the run's name outlasts a restart of a script that loads its own files.
            tracker.take_job(Job(number_of(tracker.run_id)), is_resumed=False)
        else:
            tracker.take_job(Job(new_number), is_resumed=False)

    def _forget_file(self) -> None:
        """Undoes those effects of the load that the run's weights and state would not replace."""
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
    if isinstance(path, Url):
        return UrlLock(path, "data")
    file = Path(os.path.abspath(path))
    return FolderLock(file.parent, f"{file.name}.data")


_LOST_WEIGHTS = (
    "the replicas have changed while they compared their checkpoints, so nothing has started. No "
    "file has changed: start again"
)
