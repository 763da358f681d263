"""Assembles a replica's checkpoint and writes it. The callers in `_lifecycle` decide when.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
A *job* is one training across restarts, each of which may be a new run.

A save has two phases. In the first, on the training thread, Saver takes a snapshot of the weights
and of Mesh's `state`, such as the optimizer. In the second, possibly on a background thread,
_PendingWrite writes it. That phase takes the path's *lease*, a lock among the replicas that share
the path, and retries failures. It keeps a better checkpoint that another replica has written,
unless that file is outdated: older than our launch, or than the global average that we save.

The replicas of a run have different weights between syncs. A checkpoint holds one of three models:
the result of a blocking *global average*, the *global model* that local_steps="auto" keeps in the
background, or the replica's *own* weights. A replica on a slow link may have received the global
model as an 8-bit copy. The weights that it trains from that copy are *quantized*, and their
checkpoint never replaces one with exact weights.

Under DDP or FSDP2 a replica has several processes, which form three groups. A group's on_first(f)
runs f on its first member, and gives the result to all members.

  group      its members                          under DDP        under FSDP2
  *ranks*    are the replica's processes          all ranks        all ranks
  *holders*  have a copy of the same weights      all ranks        this rank alone
  *writers*  write one checkpoint together        rank 0 alone     all ranks

The collaborators:

- `weights.shard` is None unless the model is sharded.
- `_tracker` knows the model's version. Its `shared_step` is the last step taken together with the
  run, and `is_agreed` says that the weights are a global average. The tracker's `is_apart` means
  that this replica is cut off from its run.
- `initial_model` knows the *base*: the frozen weights that still have their initial values.
- `overwrite_guard` moves another job's file aside before a write replaces it.
"""

from __future__ import annotations

import contextlib
import enum
import functools
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Callable, NamedTuple, Protocol

from .._base.model_version import ModelVersion, VersionTracker
from .._model.protocol import ModelWeights
from .._native import declarations as c
from .._ranks.ranks import Ranks
from .._state.parts import State
from .._storage.cancellation import Cancellation
from .._storage.capture import Capture
from .._storage.entries import Checkpoint, Header, ReplacePolicy, Saved, Write
from .._storage.format import (
    explaining_write_errors,
    find_header,
    header_reader,
    prepare_checkpoint,
    stored_version,
)
from .._storage.lease import Lease
from .._storage.locations import Location, LocationLike, locate, resolved
from .._storage.url import Url
from .election import Election
from .misnamed_files import MisnamedFileWarning
from .overwrite_guard import OverwriteGuard
from .retries import Retries, try_twice
from .write_policy import PreparedModel, WritePolicy

if TYPE_CHECKING:
    from .._native.course import Course
    from .._native.replica import Replica
    from .global_copy import GlobalCopy
    from .initial_model import InitialModel


class Training(Protocol):
    """What a Saver needs to know about the training. The Mesh's Training documents these."""

    course: Course
    version_tracker: VersionTracker

    def has_untouched_global_model(self) -> bool: ...

    def global_copy(self) -> GlobalCopy | None: ...


class Progress(NamedTuple):
    """How far a replica has trained. If it equals that of the last save, nothing is unsaved."""

    step: int
    is_agreed: bool  # the weights are the result of a global average
    counts: tuple[int, ...]  # `last_epoch` of each learning rate scheduler


class LoopEnd(NamedTuple):
    """Describes how the last `for step in mesh.until(stop)` loop ended."""

    step: int  # the loop's `stop`
    iterations: int  # 0 if the run was already past `stop`, as after a resume
    is_overrun: bool  # the loop's body has called Mesh.step beyond `stop`


class SaveReason(enum.Enum):
    """Why a checkpoint is written. It decides how hard a failed write is retried."""

    REPEATABLE = enum.auto()  # periodic or requested by an operator; another write will follow
    LAST = enum.auto()  # the process is about to end
    EXPLICIT = enum.auto()  # the script has called Mesh.save, which raises any error


class Saver:
    """Saves the checkpoints of one Mesh. Each rank has its own Saver.

    All ranks call `save` and `already_saved_at` together. Only the writers call `prepare_own`, and
    only rank 0 calls `elect`.

    Two arguments recur. `frozen` says whether to store frozen parameters, and None means yes, with
    a warning if they are large. `in_step` says that the call comes from within Mesh.step, so the
    script has not yet stepped its schedulers.
    """

    def __init__(
        self,
        weights: ModelWeights,
        state: State,
        initial_model: InitialModel | None,
        training: Training,
        union_over_replicas: Callable[[set[str]], set[str]],
        replica: Replica,
        overwrite_guard: OverwriteGuard,
    ) -> None:
        self._weights, self._state = weights, state
        self._initial_model, self._training = initial_model, training
        self._tracker, self._replica = training.version_tracker, replica
        self.has_global_model = replica.options.engine == c.GLOBAL_MODEL
        self._overwrite_guard, self._union_over_replicas = overwrite_guard, union_over_replicas
        self._find_header = functools.partial(find_header, header_reader(weights.model))
        self.writers: Ranks = Ranks() if weights.shard is None else weights.ranks
        self._misnamed_warning = MisnamedFileWarning()
        name = replica.options.replica_name.decode()
        self._write_policy = WritePolicy(self._tracker, name, self.writers, self._find_header)
        self._retries = Retries(self.writers)

    def progress(self) -> Progress:
        version = self._tracker.version()
        return Progress(version.step, version.is_agreed, self._state.epochs.counts())

    def has_epoch_schedule(self) -> bool:
        return self._state.epochs.has_schedule()

    def already_saved_at(self, path: LocationLike, loop_end: LoopEnd | None) -> bool:
        """Whether Mesh.save should leave `path` alone, because it holds the model of `loop_end`.

        After a resume or a join, a script may run again through loops that the run has finished,
        and save after each. That must not overwrite the file of an early loop with a later model.
        Rank 0 also warns if such files are missing, so that they receive the later model.
        """
        if loop_end is None:
            return False
        own, location = self._tracker.version(), locate(path)
        is_past = loop_end.step < own.step and not loop_end.is_overrun
        find = functools.partial(stored_version, location, self._weights.model)
        found = self._weights.holders.on_first(find) if is_past else None
        if self._weights.ranks.rank == 0:
            self._misnamed_warning.note_save(
                str(location), loop_end.step, self._tracker.step, is_late=is_past and found is None
            )
        return found is not None and _is_file_of_loop(found, loop_end, own)

    def save(
        self,
        path: LocationLike,
        frozen: bool | None,
        agreed: bool,
        reason: SaveReason,
        wants_own: bool = False,
        in_step: bool = False,
    ) -> Saved:
        """Writes a checkpoint, and blocks until it is complete.

        `agreed` says that a global average has just succeeded. If not, and the run has a global
        model, that model is written. The replica's own weights are written instead if the caller
        `wants_own`, or if the script has changed them since the last step.
        """
        holders: Ranks = self._weights.holders
        state: dict[str, Any] = {}  # only the first holder fills it
        holders.on_first(
            lambda: state.update(self._state.for_checkpoint(self._weights.model, in_step))
        )
        self._add_frozen_base(state, frozen, agreed, reason == SaveReason.EXPLICIT)
        prefers_global_model = not agreed and not wants_own
        use_global_model = prefers_global_model and self._training.has_untouched_global_model()

        def snapshot_and_write() -> Saved:
            pending = self._take_snapshot(locate(path), state, reason, use_global_model)
            return pending.run(Cancellation())

        return holders.on_first(snapshot_and_write)

    def prepare_own(
        self,
        path: Location,
        frozen: bool | None,
        reason: SaveReason,
        in_step: bool,
        won_lease: Lease | None,
        goes_on: bool,
    ) -> Callable[[Cancellation], Saved]:
        """Takes a snapshot, and returns a function that writes it without any other replica.

        `won_lease` is the lease from an election, if any.

        `goes_on` says that the training continues. The snapshot is then of the global model, if
        there is one. Except under FSDP2 it is also a copy, and this raises NoRoom if that does not
        fit. Without a copy, the model and `state` must not change until the write has ended.
        """
        state = self._state.for_checkpoint(self._weights.model, in_step)
        self._add_frozen_base(state, frozen, agreed=False, is_explicit=False)
        copies = goes_on and self._weights.shard is None
        pending = self._take_snapshot(
            path, state, reason, use_global_model=goes_on, copies=copies, won_lease=won_lease
        )
        return pending.run

    def elect(self, path: Location, known_step: int, every_seconds: float) -> Election:
        """Starts the election of the replica that does a periodic write.

        The election ends without a write if a peer has recently saved a step after `known_step`.
        """
        is_quantized = self._replica.is_quantized()

        def find_newer() -> Header | None:
            found = None if self._tracker.is_apart else self._find_header(path)
            if found is None or not self._write_policy.is_of_run(found):
                return None
            version = found.version
            is_newer = known_step < version.shared_step == version.step  # no step was taken alone
            # A quantized file is no substitute for our exact weights.
            is_as_exact = is_quantized or not version.is_quantized
            return found if is_newer and is_as_exact else None

        return Election(path, find_newer, every_seconds)

    def _add_frozen_base(
        self, state: dict[str, Any], frozen: bool | None, agreed: bool, is_explicit: bool
    ) -> None:
        """If `frozen` is False, notes in `state` which frozen weights to leave out. May warn."""
        if self._initial_model is not None:
            if frozen is None:
                self._initial_model.warn_if_mostly_base(state, is_explicit)
            elif not frozen:
                # After an average any replica may resume from this file. So it stores the frozen
                # weights that any of them has changed.
                union = self._union_over_replicas if agreed else None
                state.update(self._initial_model.without_base(union))
            self._initial_model.log_unrestorable_entries(state)

    def _take_snapshot(
        self,
        path: Location,
        state: dict[str, Any],
        reason: SaveReason,
        use_global_model: bool,
        copies: bool = False,
        won_lease: Lease | None = None,
    ) -> _PendingWrite:
        """The first phase of a save. `copies` says that the tensors are copied to host memory."""
        version = self._version_to_store()
        replace_policy = self._replace_policy(reason)
        metadata = Checkpoint(version, state, self._sync_schedule_state(), self._tracker.job)
        global_weights = self._training.global_copy() if use_global_model else None
        write_snapshot = prepare_checkpoint(
            path, self._weights.model, metadata, Capture(copies=copies, substitute=global_weights)
        )
        return _PendingWrite(
            path=path,
            reason=reason,
            version=version,
            write_snapshot=write_snapshot,
            replace_policy=replace_policy,
            write_policy=self._write_policy,
            retries=self._retries,
            won_lease=won_lease,
        )

    def _version_to_store(self) -> ModelVersion:
        """The model's version, which is marked as quantized if any writer's weights are."""
        version = self._tracker.version()
        if not version.is_agreed and self.writers.holds_on_any(self._replica.is_quantized()):
            return version._replace(is_quantized=True)
        return version

    def _replace_policy(self, reason: SaveReason) -> ReplacePolicy:
        move_aside = functools.partial(
            self._overwrite_guard.move_aside_if_foreign, is_explicit=reason == SaveReason.EXPLICIT
        )
        return ReplacePolicy(since=self._tracker.protected_since_time(), before_replace=move_aside)

    def _sync_schedule_state(self) -> dict[str, Any] | None:
        schedule = self._training.course
        return schedule.record() if schedule.has_local_steps else None


@dataclass
class _PendingWrite:
    """The second phase of a save: a snapshot, and all that is needed to write it."""

    path: Location
    reason: SaveReason
    version: ModelVersion
    write_snapshot: Write
    replace_policy: ReplacePolicy  # says whether the file that is already there may be replaced
    write_policy: WritePolicy  # chooses between `path`, a file next to it, and no write
    retries: Retries
    won_lease: Lease | None  # from an election; the first attempt uses it up

    def run(self, cancellation: Cancellation) -> Saved:
        """Writes the snapshot under the lease, with retries."""
        attempt = functools.partial(self._attempt, cancellation)
        is_process_ending = self.reason == SaveReason.LAST
        is_explicit_upload = self.reason == SaveReason.EXPLICIT and isinstance(self.path, Url)
        if is_process_ending or is_explicit_upload:
            # No later write makes up for a failure, so these are retried for longer, and fall back
            # to a local disk. A process that is ending may get SIGKILL before a slow upload ends.
            return self.retries.write(
                self.path, attempt, write_copy=self._write_file, may_be_killed=is_process_ending
            )
        with explaining_write_errors(self.path):
            return try_twice(attempt)

    def _attempt(self, cancellation: Cancellation) -> Saved:
        write_file = functools.partial(self._write_file, cancellation=cancellation)
        model = PreparedModel(self.version, write_file, self.reason == SaveReason.EXPLICIT)
        lease = self.won_lease or Lease(resolved(self.path))
        self.won_lease = None
        with contextlib.closing(lease), cancellation.aborted_by(lease.close):
            return self.write_policy.write(model, self.path, lease)

    def _write_file(self, location: Location, cancellation: Cancellation) -> bool:
        """Returns False if a better checkpoint stays at `location`."""
        policy = self.replace_policy._replace(cancellation=cancellation)
        return self.write_snapshot(location, policy)


def _is_file_of_loop(found: ModelVersion, loop_end: LoopEnd, own: ModelVersion) -> bool:
    """Whether a file of version `found` was saved for that loop. `own` is the present version."""
    if not loop_end.step <= found.step < own.step:
        return False
    if loop_end.iterations == 0:
        # The loop may have run before a resume, in a run with another name.
        return True
    # The loop has trained in this run, so another run's file cannot hold its result.
    return found.run_id == own.run_id
