"""Saver: writes a replica's checkpoints so that no trained model is lost."""

from __future__ import annotations

import contextlib
import functools
import logging
import time
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from .._news import tell_save
from .._ranks.ranks import Ranks
from .._standing import ModelVersion
from .._state.parts import State
from .capture import Capture
from .election import Election
from .entries import Checkpoint, Header, Replacing
from .format import find_header, header_reader, prepare_checkpoint, stored_version, writing
from .lease import Lease
from .places import Named, Place, beside, full_name, locate, resolved
from .shelf import Shelf

if TYPE_CHECKING:
    from .origin import Origin

_log = logging.getLogger("weightmesh")


class Progress(NamedTuple):
    """Two checkpoints of one replica with equal progress hold the same training."""

    step: int
    is_agreed: bool
    counts: tuple[Any, ...]  # of the schedulers


class Stop(NamedTuple):
    """The end of the last loop over Mesh.until."""

    step: int
    turns: int
    is_overrun: bool  # the script itself has stepped beyond it


class Saver:
    """All ranks have one, and call its methods together."""

    def __init__(
        self,
        weights: Any,
        state: State,
        origin: Origin | None,
        training: Any,
        replica_name: str,
        shelf: Shelf,
    ) -> None:
        self._weights, self._state, self._origin, self._training = weights, state, origin, training
        self._standing, self._replica_name = training.standing, replica_name
        self._shelf = shelf
        self._find_header = functools.partial(find_header, header_reader(weights.model))
        self.writers: Ranks = Ranks() if weights.shard is None else weights.ranks  # of one file
        self._misnamed: tuple[int, int, str] | None = None  # a past stop, the true step, a new file
        self._paths: set[str] = set()  # that were saved to at that stop
        self._has_told_misnamed = False
        self.last: tuple[int, str] | None = None  # the step and the path of this rank's last write

    def progress(self) -> Progress:
        version = self._standing.version()
        return Progress(version.step, version.is_agreed, self._state.epochs.counts())

    def has_epoch_schedule(self) -> bool:
        return self._state.epochs.has_schedule()

    def spares(self, path: Named, stop: Stop | None) -> bool:
        """Whether the run is past that stop, and `path` holds the model of the stop already."""
        if stop is None:
            return False
        own, place = self._standing.version(), locate(path)
        is_past = stop.step < own.step and not stop.is_overrun
        find = functools.partial(stored_version, place, self._weights.model)
        found = self._weights.holders.on_first(find) if is_past else None
        self._watch_names(str(place), stop.step, is_new_and_late=is_past and found is None)
        if found is None or not stop.step <= found.step < own.step:
            return False
        # A resume gives the run a new name.
        return not stop.turns or bool(found.run_id == own.run_id)

    def save(
        self,
        path: Named,
        frozen: bool | None,
        agreed: bool,
        is_asked: bool = True,
        wants_own: bool = False,
        in_step: bool = False,
    ) -> None:
        """`is_asked`: the script has called Mesh.save. Without a consensus the global model is
        written, unless the script `wants_own` weights or has changed them."""
        on_first = self._weights.holders.on_first
        state: dict[str, Any] = {}  # in a group only that of rank 0 is complete
        on_first(lambda: state.update(self._state.for_checkpoint(self._weights.model, in_step)))
        self._add_origin(state, frozen, agreed, is_asked)
        is_global = not (agreed or wants_own) and self._training.is_untouched()
        on_first(lambda: self._prepare(locate(path), state, is_asked, is_global)())

    def prepare_own(
        self, path: Place, frozen: bool | None, in_step: bool, goes_on: bool
    ) -> Callable[[Lease | None], None]:
        """Returns a write that needs no other replica. Of a group only rank 0 calls this.

        If the training `goes_on`, it is of the global model, if there is any. Except under FSDP2 it
        then has a copy of everything, or this raises NoRoom. Otherwise nothing may change until the
        write has ended."""
        state = self._state.for_checkpoint(self._weights.model, in_step)
        self._add_origin(state, frozen, agreed=False, is_asked=False)
        copies = goes_on and self._weights.shard is None
        return self._prepare(path, state, is_asked=False, is_global=goes_on, copies=copies)

    def elect(self, path: Place, known_step: int, every_seconds: float) -> Election:
        """Only rank 0 calls this. A recent write of the run beyond `known_step` ends it."""

        def find_recent() -> Header | None:
            found = None if self._standing.is_apart else self._find_header(path)
            if found is None or not self._is_of_run(found):
                return None
            has_news = known_step < found.version.shared_step == found.version.step
            return found if has_news and time.time() - found.saved_at < every_seconds else None

        return Election(path, find_recent)

    def note_saved(self, path: Place, step: int) -> None:
        """This replica or another one has written that step."""
        self.last = step, full_name(path)
        tell_save(full_name(path), step)

    def _is_of_run(self, header: Header) -> bool:
        own = self._standing
        return (header.version.run_id, header.job.number) == (own.run_id, own.job.number)

    def _await_turn(self, lease: Lease, path: Place, version: ModelVersion) -> bool:
        """Returns False if another replica has written this very version meanwhile. An earlier file
        of it does not count, because the script may have changed the weights since."""
        before = found = self._find_header(path)

        def is_needless() -> bool:
            nonlocal found
            found = self._find_header(path)
            if found is None or found == before:
                return False
            return self._is_of_run(found) and found.version >= version

        if lease.wait(is_needless):
            lease.keep()
            return True
        return found is None or found.version != version

    def _add_origin(self, state: Any, frozen: bool | None, agreed: bool, is_asked: bool) -> None:
        if self._origin is not None:
            if frozen is None:
                self._origin.warn_if_mostly_base(state, is_asked)
            elif not frozen:
                state.update(self._origin.without_base(self._training.unite if agreed else None))
            self._origin.warn_of_losses(state)

    def _prepare(
        self, path: Place, state: Any, is_asked: bool, is_global: bool, copies: bool = False
    ) -> Callable[..., None]:
        version, course = self._standing.version(), self._training.course
        make_room = functools.partial(self._shelf.make_room, is_asked=is_asked)
        terms = Replacing(self._standing.replaces_until(), make_room)
        record = course.record() if course.has_local_steps else None
        rest = Checkpoint(version, state, record, self._standing.job)
        capture = Capture(copies, self._training.global_copy() if is_global else None)
        write_to = prepare_checkpoint(path, self._weights.model, rest, capture)

        def write(won: Lease | None = None) -> None:
            with writing(path), contextlib.closing(won or Lease(resolved(path))) as lease:
                is_needed = self.writers.on_first(lambda: self._await_turn(lease, path, version))
                is_written = not is_needed or write_to(path, terms)
            self.last = version.step, full_name(path)
            if is_written:
                self.note_saved(path, version.step)
            if is_written or version.is_agreed:
                return
            text = f"{path} stays as it is: another replica has saved a later step there"
            if version.steps_outside(version.run_id):
                own = beside(path, f"alone-{self._replica_name}")
                with writing(own):
                    write_to(own, terms)
                self.last = version.step, full_name(own)
                lost = f"This one has lost the run in step {version.shared_step}"
                _log.warning("%s", f"{text}. {lost}, and saves to {own}")
            elif is_asked:
                _log.warning("%s", text)

        return write

    def _watch_names(self, path: str, stop: int, is_new_and_late: bool) -> None:
        """A script may read the file that it has saved, so a missing one is written at a past stop,
        too. That misleads only if each stop has its own file, which the next stop shows."""
        if self._has_told_misnamed or self._weights.ranks.rank > 0:
            return
        if self._misnamed is None and is_new_and_late:
            self._misnamed = stop, self._standing.step, path
        if self._misnamed is None or stop == self._misnamed[0]:
            self._paths.add(path)
        elif path not in self._paths:
            self._has_told_misnamed = True
            _log.warning(
                "the stop %d was over when this replica came, so the model of step %d is in its "
                "new file %s, and in those of other past stops. Loop over mesh.epochs",
                *self._misnamed,
            )
