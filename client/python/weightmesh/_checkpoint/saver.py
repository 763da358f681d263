"""Saver: writes a replica's checkpoints so that no trained model is lost."""

from __future__ import annotations

import contextlib
import enum
import functools
import logging
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from .._ranks.ranks import Ranks
from .._state.parts import State
from .cancellation import Cancellation
from .capture import Capture
from .election import Election
from .entries import Checkpoint, Header, ReplacePolicy, Saved
from .format import find_header, header_reader, prepare_checkpoint, stored_version, writing
from .lease import Lease
from .write_policy import WritePolicy, PreparedModel
from .locations import LocationLike, Location, locate, resolved
from .retries import Retries, try_twice
from .overwrite_guard import OverwriteGuard
from .url import Url

if TYPE_CHECKING:
    from .initial_model import InitialModel

_log = logging.getLogger("weightmesh")


class Progress(NamedTuple):
    """Two checkpoints of one replica with equal progress hold the same training."""

    step: int
    is_agreed: bool
    counts: tuple[Any, ...]  # of the schedulers


class LoopEnd(NamedTuple):
    """The end of the last loop over Mesh.until."""

    step: int
    iterations: int
    is_overrun: bool  # the script itself has stepped beyond it


class SaveReason(enum.Enum):
    """It decides how much is tried if a write fails."""

    REPEATABLE = enum.auto()  # the training goes on then
    LAST = enum.auto()
    EXPLICIT = enum.auto()  # the script has called Mesh.save, and gets the error


class Saver:
    """All ranks have one, and call its methods together."""

    def __init__(
        self,
        weights: Any,
        state: State,
        initial_model: InitialModel | None,
        training: Any,
        replica: Any,
        overwrite_guard: OverwriteGuard,
    ) -> None:
        self._weights, self._state, self._initial_model, self._training = (
            weights,
            state,
            initial_model,
            training,
        )
        self._tracker, self._replica = training.version_tracker, replica
        self.has_global_model = bool(replica.options.has_global_model)
        self._overwrite_guard = overwrite_guard
        self._find_header = functools.partial(find_header, header_reader(weights.model))
        self.writers: Ranks = Ranks() if weights.shard is None else weights.ranks  # of one file
        self._misnamed: tuple[int, int, str] | None = None  # a past stop, the true step, a new file
        self._paths: set[str] = set()  # that were saved to at that stop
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
        """Whether the run is past that stop, and `path` holds the model of the stop already."""
        if stop is None:
            return False
        own, location = self._tracker.version(), locate(path)
        is_past = stop.step < own.step and not stop.is_overrun
        find = functools.partial(stored_version, location, self._weights.model)
        found = self._weights.holders.on_first(find) if is_past else None
        self._watch_names(str(location), stop.step, is_new_and_late=is_past and found is None)
        if found is None or not stop.step <= found.step < own.step:
            return False
        # A resume gives the run a new name.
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
        """Without a consensus the global model is written, unless the script `wants_own` weights
        or has changed them."""
        holders: Ranks = self._weights.holders
        state: dict[str, Any] = {}  # in a group only that of rank 0 is complete
        holders.on_first(
            lambda: state.update(self._state.for_checkpoint(self._weights.model, in_step))
        )
        self._add_frozen_base(state, frozen, agreed, reason == SaveReason.EXPLICIT)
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
        """Returns a write that needs no other replica. Of a group only rank 0 calls this.

        If the training `goes_on`, it is of the global model, if there is any. Except under FSDP2 it
        then has a copy of everything, or this raises NoRoom. Otherwise nothing may change until the
        write has ended."""
        state = self._state.for_checkpoint(self._weights.model, in_step)
        self._add_frozen_base(state, frozen, agreed=False, is_explicit=False)
        copies = goes_on and self._weights.shard is None
        return self._prepare(path, state, reason, goes_on, copies, won_lease)

    def elect(self, path: Location, known_step: int, every_seconds: float) -> Election:
        """Only rank 0 calls this. A recent write of the run beyond `known_step` ends it."""
        is_quantized = self._replica.is_quantized()

        def find_newer() -> Header | None:
            found = None if self._tracker.is_apart else self._find_header(path)
            if found is None or not self._write_policy.is_of_run(found):
                return None
            is_newer = known_step < found.version.shared_step == found.version.step
            return found if is_newer and found.version.is_quantized <= is_quantized else None

        return Election(path, find_newer, every_seconds)

    def _add_frozen_base(
        self, state: Any, frozen: bool | None, agreed: bool, is_explicit: bool
    ) -> None:
        if self._initial_model is not None:
            if frozen is None:
                self._initial_model.warn_if_mostly_base(state, is_explicit)
            elif not frozen:
                state.update(
                    self._initial_model.without_base(self._training.unite if agreed else None)
                )
            self._initial_model.warn_of_losses(state)

    def _prepare(
        self,
        path: Location,
        state: Any,
        reason: SaveReason,
        is_global: bool,
        copies: bool = False,
        won_lease: Lease | None = None,
    ) -> Callable[[Cancellation], Saved]:
        version, course = self._tracker.version(), self._training.course
        if not version.is_agreed and self.writers.holds_on_any(self._replica.is_quantized()):
            version = version._replace(is_quantized=True)
        is_explicit, since = reason == SaveReason.EXPLICIT, self._tracker.replaces_until()
        make_room = functools.partial(self._overwrite_guard.make_room, is_explicit=is_explicit)
        record = course.record() if course.has_local_steps else None
        rest = Checkpoint(version, state, record, self._tracker.job)
        capture = Capture(copies, self._training.global_copy() if is_global else None)
        write_to = prepare_checkpoint(path, self._weights.model, rest, capture)
        leases = [won_lease] if won_lease else []

        def write_at(location: Location, cancellation: Cancellation) -> bool:
            return write_to(location, ReplacePolicy(since, make_room, cancellation))

        def write(cancellation: Cancellation) -> Saved:
            model = PreparedModel(
                version, lambda location: write_at(location, cancellation), is_explicit
            )

            def attempt() -> Saved:
                lease = leases.pop() if leases else Lease(resolved(path))
                with contextlib.closing(lease), cancellation.aborted_by(lease.close):
                    return self._write_policy.write(model, path, lease)

            if reason == SaveReason.LAST or (is_explicit and isinstance(path, Url)):
                return self._retries.write(path, attempt, write_at, may_be_killed=not is_explicit)
            with writing(path):
                return try_twice(attempt)

        return write

    def _watch_names(self, path: str, stop: int, is_new_and_late: bool) -> None:
        """A script may read the file that it has saved, so a missing one is written at a past stop,
        too. That misleads only if each stop has its own file, which the next stop shows."""
        if self._has_warned_misnamed or self._weights.ranks.rank > 0:
            return
        if self._misnamed is None and is_new_and_late:
            self._misnamed = stop, self._tracker.step, path
        if self._misnamed is None or stop == self._misnamed[0]:
            self._paths.add(path)
        elif path not in self._paths:
            self._has_warned_misnamed = True
            _log.warning(
                "the stop %d was over when this replica came, so the model of step %d is in its "
                "new file %s, and in those of other past stops. Loop over mesh.epochs",
                *self._misnamed,
            )
