"""Loader: loads one replica's own checkpoint at its start, and preserves the file if it is dropped.

A *replica* is one of the copies of a model that train together in a *run*, and a *job* is one
training across restarts. Each machine may have a different file, so resumption.py afterwards
decides whose weights the run uses. `tracker` then knows the run's job.

A Report describes what a replica has loaded. Its `holds` is NOTHING for a new model, CHECKPOINT or
NAMED_FILE for the file of Mesh(checkpoint=) or Mesh(resume=), WEIGHTS if the script has loaded
them, or UNUSABLE with a `problem`. Its `continues_job` is false for the mere base of a new job.
A *fallback* is a checkpoint on a local disk, left by a write that has failed at the named path.

A replica may have several ranks. `ranks.on_first(f)` calls f on its rank 0, and gives all ranks the
result. `holders.on_first` does so among the ranks that hold the same weights, so that under FSDP2
each shard is read once.
"""

from __future__ import annotations

import functools
import logging
import os
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from .._base.folder import FolderLock
from .._base.job import Job
from .._base.model_version import ModelVersion, VersionTracker
from .._model.protocol import ModelWeights
from .._native import declarations as c
from .._state.parts import State
from .._storage.entries import Checkpoint, FatalCheckpoint, Header, UnfitCheckpoint
from .._storage.format import find_header, header_reader, read_checkpoint, reading
from .._storage.lease import UrlLock
from .._storage.locations import Location, locate, resolved
from .._storage.url import Url
from .._values.values import is_tensor
from .fallbacks import find_best
from .founders import Report, report_of
from .overwrite_guard import OverwriteGuard
from .resume_options import ResumeOptions

if TYPE_CHECKING:
    import torch

    from .initial_model import InitialModel

_log = logging.getLogger("weightmesh")

# The replicas compare their files only if one of them claims a step above 0. A replica with an
# unusable file claims the lowest such step, so that any other weights win.
UNUSABLE_STEP = 1


class Start(NamedTuple):
    """What a replica tells the daemon and the sync schedule when it enters the run."""

    step: int
    record: dict[str, Any] | None = None  # the saved state of the sync schedule
    version: ModelVersion | None = None  # of the file that it has loaded


class Loader:
    """Loads into `weights` and `state`. All ranks of the replica call each method together."""

    def __init__(
        self,
        options: ResumeOptions,
        weights: ModelWeights,
        state: State,
        initial_model: InitialModel | None,
    ) -> None:
        self._options, self._weights, self._state = options, weights, state
        self._initial_model = initial_model
        self._header: Header | None = None  # of the file that was loaded, or that failed to load
        self._has_read_fallback = False  # instead of the file that the user has named
        self.is_discarded = False  # the run uses other weights than those that were loaded
        # The tensors of Mesh(local=) before the first load. No peer could restore them.
        self._initial_local: dict[str, torch.Tensor] | None = None

    def has_started_over(self, name: str) -> bool:
        """Whether `checkpoint` has training from after the user's start-over request `name`."""
        path = self._options.checkpoint
        header = None if path is None else self._read_header(self._best_file(path))
        return bool(header and header.version.step and header.job.start_over == name)

    def load(self, ignores_checkpoint: bool) -> tuple[Start, Report]:
        """Loads `checkpoint`, or else `resume`, or else keeps the script's weights."""
        options = self._options
        loaded = None if ignores_checkpoint else self._read_checkpoint()
        if loaded is None and options.resume is not None:
            loaded = self._read_file(locate(options.resume), c.Holding.NAMED_FILE)
        if loaded is not None:
            return loaded
        step = options.start_step
        holds = c.Holding.WEIGHTS if step else c.Holding.NOTHING
        report = Report(holds, step=step, shared_step=step, is_quantized=options.is_quantized)
        return Start(step), report

    def discard(self) -> None:
        """Resets what the run's weights and state will not replace: data loaders and `local`."""
        self.is_discarded = True
        self._state.readers.restore_initial()
        with self._weights.masters_follow():
            for name, value in self._local_tensors().items():
                first = (self._initial_local or {}).get(name)
                if first is not None and first.shape == value.shape:
                    value.copy_(first)

    def make_overwrite_guard(
        self, report: Report, tracker: VersionTracker, has_dropped: bool
    ) -> OverwriteGuard:
        """Returns the guard that renames a file before a later checkpoint would overwrite it.

        It preserves this replica's file if the run does not resume from it. No load may follow.
        `has_dropped` says that the run's weights have replaced ones with more steps.
        """
        is_unused = self.is_discarded or has_dropped
        # An 8-bit file of our own job has merely lost against exact weights, so it is not kept.
        is_inferior_copy = report.is_quantized and report.job == tracker.job.number
        is_preserved = bool(report.problem) or (is_unused and not is_inferior_copy)
        guard = OverwriteGuard(tracker, header_reader(self._weights.model))
        guard.loaded = self._header
        guard.rejected = self._header if is_preserved else None  # the file that it must preserve
        self._initial_local = None
        if self._weights.ranks.rank == 0:
            if report.problem or guard.rejected:
                _warn_of_unused_file(report, tracker.job)
            if self._options.checkpoint is not None:
                guard.move_foreign_file(resolved(self._options.checkpoint))
        return guard

    def saved_version(self, report: Report, tracker: VersionTracker) -> ModelVersion | None:
        """The version in the `checkpoint` file, if that file belongs to the run's job."""
        has_resumed = report.holds == c.Holding.CHECKPOINT and not self.is_discarded
        is_of_job = has_resumed and report.job == tracker.job.number
        # After a fallback was read, `_header` describes that and not the `checkpoint` file.
        if is_of_job and self._header and not self._has_read_fallback:
            return self._header.version
        return None

    def _read_checkpoint(self) -> tuple[Start, Report] | None:
        """Loads the file of Mesh(checkpoint=). An unusable one is only noted in our report."""
        path = self._options.checkpoint
        if path is None:
            return None
        try:
            return self._read_file(path, c.Holding.CHECKPOINT)
        except FatalCheckpoint:
            raise
        except (UnfitCheckpoint, OSError) as error:
            self._header = self._read_header(path)
            report = report_of(self._header, c.Holding.UNUSABLE, str(path))
            is_own_text = isinstance(error, UnfitCheckpoint)
            problem = str(error) if is_own_text else f"cannot read the checkpoint: {error}"
            return Start(UNUSABLE_STEP), report._replace(problem=problem)

    def _read_file(self, named: Location, holds: c.Holding) -> tuple[Start, Report] | None:
        """Loads the file or its better fallback into the model and `state`. None: it is missing."""
        weights, state = self._weights, self._state
        path = self._best_file(named)
        if path != named and not self._has_read_fallback and weights.ranks.rank == 0:
            _log.warning("this replica reads %s, which has more training than %s", path, named)
        self._has_read_fallback = path != named
        if self._initial_local is None:
            self._initial_local = {
                name: value.clone() for name, value in self._local_tensors().items()
            }
        found: Checkpoint | None = weights.holders.on_first(
            lambda: read_checkpoint(path, weights.model)
        )
        # Of the replicas that share this file, only one may continue its data loaders.
        state.readers.claim(_data_loader_lock(named), weights.ranks)
        if found is None:
            return None
        if self._initial_model is not None:  # it decides which frozen weights a checkpoint omits
            self._initial_model.note_resume(found.state)
        # Gives all ranks the model that rank 0 has loaded.
        weights.equalize(has_resumed=True)
        # The state may change parameters, whose float32 master copies must then follow. Settings
        # that the user has edited in the script, such as a rate, outrank those of `checkpoint`.
        with weights.masters_follow():
            state.resume(found.state, follows_edits=holds == c.Holding.CHECKPOINT)
        # With a `checkpoint` of its own, a file from `resume` is only the base of a new job.
        is_base = holds == c.Holding.NAMED_FILE and self._options.checkpoint is not None
        if holds == c.Holding.NAMED_FILE and self._options.keeps_own:
            holds = c.Holding.WEIGHTS  # with init="own", a script may mix several jobs' models
        self._header = self._header_of(found, path)
        report = report_of(self._header, holds, str(path))._replace(continues_job=not is_base)
        return Start(found.version.step, record=found.course, version=found.version), report

    def _header_of(self, loaded: Checkpoint, path: Location) -> Header:
        """The header of the checkpoint that was just loaded from `path`.

        A peer may have replaced the file since, so what was loaded counts if it names its job. The
        files of older releases do not, and get the header that a later write will find there.
        """
        stored = self._read_header(path)
        if loaded.job is None and stored is not None:
            return stored
        job = loaded.job or Job.of_run(loaded.version.run_id)
        return Header(loaded.version, job, loaded.saved_at)

    def _best_file(self, named: Location) -> Location:
        """The file with the most training: `named`, or a fallback that a failed write has left."""
        find = functools.partial(find_header, header_reader(self._weights.model))
        with reading(named):
            return self._weights.ranks.on_first(lambda: find_best(named, find))

    def _read_header(self, path: Location) -> Header | None:
        """The header of the checkpoint at `path`, read by rank 0; None if there is none."""
        reader = header_reader(self._weights.model)

        def read() -> Header | None:
            with reading(path):
                return find_header(reader, path)

        return self._weights.ranks.on_first(read)

    def _local_tensors(self) -> dict[str, torch.Tensor]:
        local = self._options.local
        if not local:
            return {}
        from .._model.unmixed import matches  # it needs PyTorch

        patterns = [local] if isinstance(local, str) else local
        entries = self._weights.model.state_dict().items()
        return {k: value for k, value in entries if matches(k, patterns) and is_tensor(value)}


def _warn_of_unused_file(report: Report, job: Job) -> None:
    """Says why `job` does not resume from the file of `report`, unless the user expects that."""
    # Each request to start over has a name, which the job that it begins writes into its files.
    predates_start_over = bool(job.start_over) and job.start_over != report.started_over
    if report.problem:
        _log.warning("this replica does without its file, and keeps it: %s", report.problem)
    elif report.path and report.continues_job and not predates_start_over:
        _log.warning(
            "the run keeps its own model, because %s is of another job or was trained alone "
            "(run %s, step %d). That file is kept. To resume from it, start a new job in which "
            "no replica has a different checkpoint",
            *(report.path, report.run_id, report.step),
        )


def _data_loader_lock(path: Location) -> FolderLock | UrlLock:
    """The lock that decides which replica resumes the data loaders of a shared checkpoint."""
    if isinstance(path, Url):
        return UrlLock(path, "data")
    file = Path(os.path.abspath(path))
    return FolderLock(file.parent, f"{file.name}.data")
