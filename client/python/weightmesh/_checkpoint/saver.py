"""Assembles a replica's checkpoint and writes it. The callers in `_lifecycle` decide when.

A save has two phases. The first, on the training thread, takes a snapshot of the weights and of
Mesh's `state`, such as the optimizer. The second writes it, possibly on a background thread. That
phase takes the path's *lease*, a lock among the replicas that share the path. It never overwrites a
better checkpoint (WritePolicy), and it retries failures.

The replicas of a run have different weights between syncs. A checkpoint holds one of three models:
the result of a blocking *global average*, the *global model* that local_steps="auto" keeps in the
background, or the replica's *own* weights.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.

The collaborators:

- `weights.holders` are the ranks with a copy of the same weights: all under DDP, and only this one
  under FSDP2. on_first(f) runs f on the first of them, and gives its result to all. `weights.shard`
  is None unless the model is sharded.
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
import logging
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from .._model.protocol import ModelWeights
from .._ranks.ranks import Ranks
from .._state.parts import State
from .cancellation import Cancellation
from .capture import Capture
from .election import Election
from .entries import Checkpoint, Header, ReplacePolicy, Saved
from .format import find_header, header_reader, prepare_checkpoint, stored_version, writing
from .lease import Lease
from .locations import Location, LocationLike, locate, resolved
from .overwrite_guard import OverwriteGuard
from .retries import Retries, try_twice
from .url import Url
from .write_policy import PreparedModel, WritePolicy

if TYPE_CHECKING:
    from .._native.replica import Replica
    from .._training import Training
    from .initial_model import InitialModel

_log = logging.getLogger("weightmesh")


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


class _MisnamedFile(NamedTuple):
    """A file that the script saves after a finished loop, and that gets a later model."""

    stop: int  # of that loop
    step: int  # of the model in the file
    path: str


class SaveReason(enum.Enum):
    """Why a checkpoint is written. It decides how hard a failed write is retried."""

    REPEATABLE = enum.auto()  # periodic or requested by an operator; another write will follow
    LAST = enum.auto()  # the process is about to end
    EXPLICIT = enum.auto()  # the script has called Mesh.save, which raises any error


class Saver:
    """Saves the checkpoints of one Mesh. All ranks have one, and call its methods together.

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
        replica: Replica,
        overwrite_guard: OverwriteGuard,
    ) -> None:
        self._weights, self._state = weights, state
        self._initial_model, self._training = initial_model, training
        self._tracker, self._replica = training.version_tracker, replica
        self.has_global_model = bool(replica.options.has_global_model)
        self._overwrite_guard = overwrite_guard
        self._find_header = functools.partial(find_header, header_reader(weights.model))
        # The ranks that write one checkpoint together: all under FSDP2, else only this one.
        self.writers: Ranks = Ranks() if weights.shard is None else weights.ranks
        self._misnamed: _MisnamedFile | None = None  # the first such file
        self._paths_until_misnamed: set[str] = set()  # those saved up to that file's stop
        self._has_warned_misnamed = False
        name = replica.options.replica_name.decode()
        self._write_policy = WritePolicy(self._tracker, name, self.writers, self._find_header)
        self._retries = Retries(self.writers)

    def progress(self) -> Progress:
        version = self._tracker.version()
        return Progress(version.step, version.is_agreed, self._state.epochs.counts())

    def has_epoch_schedule(self) -> bool:
        return self._state.epochs.has_schedule()

    def already_saved_at(self, path: LocationLike, stop: LoopEnd | None) -> bool:
        """Whether Mesh.save should leave `path` alone, because it holds the model of `stop`.

        A *stop* is the step at which a loop over Mesh.until ends. `stop` describes the last one.
        After a resume or a join, a script may run again through loops that the run has finished,
        and save after each. That must not overwrite the file of an early stop with a later model.
        """
        if stop is None:
            return False
        own, location = self._tracker.version(), locate(path)
        is_past = stop.step < own.step and not stop.is_overrun
        find = functools.partial(stored_version, location, self._weights.model)
        found = self._weights.holders.on_first(find) if is_past else None
        self._warn_if_misnamed(str(location), stop.step, is_new_and_late=is_past and found is None)
        # Keep only a file from between the loop's stop and the present step.
        if found is None or not stop.step <= found.step < own.step:
            return False
        # If the loop has trained nothing, we have resumed, and so the run's name may differ.
        return not stop.iterations or bool(found.run_id == own.run_id)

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
        holders: Ranks = self._weights.holders  # the ranks with a copy of the same weights
        state: dict[str, Any] = {}  # in a group only that of rank 0 is complete
        holders.on_first(
            lambda: state.update(self._state.for_checkpoint(self._weights.model, in_step))
        )
        self._add_frozen_base(state, frozen, agreed, reason == SaveReason.EXPLICIT)
        # True if there is a global model, and the script has not changed the weights.
        is_global = not (agreed or wants_own) and self._training.is_untouched()
        return holders.on_first(
            lambda: self._prepare(locate(path), state, reason, is_global)(Cancellation())
        )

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

        In a DDP group only rank 0 calls this. `won_lease` is the lease from an election, if any.

        `goes_on` says that the training continues. The snapshot is then of the global model, if
        there is one. Except under FSDP2 it is also a copy, and this raises NoRoom if that does not
        fit. Without a copy, the model and `state` must not change until the write has ended.
        """
        state = self._state.for_checkpoint(self._weights.model, in_step)
        self._add_frozen_base(state, frozen, agreed=False, is_explicit=False)
        copies = goes_on and self._weights.shard is None
        return self._prepare(
            path, state, reason, is_global=goes_on, copies=copies, won_lease=won_lease
        )

    def elect(self, path: Location, known_step: int, every_seconds: float) -> Election:
        """Starts the election of the replica that does a periodic write. Only rank 0 calls this.

        The election ends without a write if a peer has recently saved a step after `known_step`.
        """
        is_quantized = self._replica.is_quantized()

        def find_newer() -> Header | None:
            found = None if self._tracker.is_apart else self._find_header(path)
            if found is None or not self._write_policy.is_of_run(found):
                return None
            version = found.version
            is_newer = known_step < version.shared_step == version.step  # no step was taken alone
            # A file that descends from an 8-bit copy is no substitute for our exact weights.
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
                # After an average any replica may resume from this file. So `unite` collects the
                # frozen weights that any of them has changed, and those are stored.
                state.update(
                    self._initial_model.without_base(self._training.unite if agreed else None)
                )
            # Logs the entries of the state_dict that a resume could not restore.
            self._initial_model.warn_of_losses(state)

    def _prepare(
        self,
        path: Location,
        state: dict[str, Any],
        reason: SaveReason,
        is_global: bool,
        copies: bool = False,
        won_lease: Lease | None = None,
    ) -> Callable[[Cancellation], Saved]:
        """Takes the snapshot, of the global model if `is_global`, and returns the write."""
        version, course = self._tracker.version(), self._training.course
        # The file must say that its weights descend from an 8-bit copy, so that it never replaces
        # an exact one.
        if not version.is_agreed and self.writers.holds_on_any(self._replica.is_quantized()):
            version = version._replace(is_quantized=True)
        is_explicit = reason == SaveReason.EXPLICIT
        # A file that was written before `since` may be replaced, whatever its version.
        since = self._tracker.replaces_until()
        make_room = functools.partial(self._overwrite_guard.make_room, is_explicit=is_explicit)
        # The state of the sync schedule.
        record = course.record() if course.has_local_steps else None
        rest = Checkpoint(version, state, record, self._tracker.job)
        capture = Capture(copies, self._training.global_copy() if is_global else None)
        write_to = prepare_checkpoint(path, self._weights.model, rest, capture)
        # Only the first attempt can use the election's lease.
        leases = [won_lease] if won_lease else []

        def write_at(location: Location, cancellation: Cancellation) -> bool:
            return write_to(location, ReplacePolicy(since, make_room, cancellation))

        def write(cancellation: Cancellation) -> Saved:
            """The second phase: writes the snapshot under the lease, with retries."""
            model = PreparedModel(
                version, lambda location: write_at(location, cancellation), is_explicit
            )

            def attempt() -> Saved:
                lease = leases.pop() if leases else Lease(resolved(path))
                with contextlib.closing(lease), cancellation.aborted_by(lease.close):
                    return self._write_policy.write(model, path, lease)

            # No later write will make up for a failure of these, so they are retried for longer.
            if reason == SaveReason.LAST or (is_explicit and isinstance(path, Url)):
                # They also fall back to a local disk.
                return self._retries.write(path, attempt, write_at, may_be_killed=not is_explicit)
            with writing(path):
                return try_twice(attempt)

        return write

    def _warn_if_misnamed(self, path: str, stop: int, is_new_and_late: bool) -> None:
        """Warns once if files that are named after past stops receive the present model.

        For example, a script saves "epoch-1.pt" after its first loop, but has resumed in epoch 5.
        A missing file is written even then, because the script may read it back. That misleads only
        if each stop has its own file name. `is_new_and_late` says that this call is such a write.
        """
        if self._has_warned_misnamed or self._weights.ranks.rank > 0:
            return
        if self._misnamed is None and is_new_and_late:
            self._misnamed = _MisnamedFile(stop, self._tracker.step, path)
        # A new path at another stop shows that the script names its files after the stops.
        if self._misnamed is None or stop == self._misnamed.stop:
            self._paths_until_misnamed.add(path)
        elif path not in self._paths_until_misnamed:
            self._has_warned_misnamed = True
            _log.warning(
                "the loop up to step %d was over when this replica came, so the later model of "
                "step %d was saved to its file %s, and to those of other finished loops. Loop over "
                "mesh.epochs, which skips finished epochs",
                *self._misnamed,
            )
