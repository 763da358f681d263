"""Saver: writes a replica's checkpoints so that no trained model is lost."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
from typing import TYPE_CHECKING, Any, Callable, NamedTuple

from .._news import tell_save
from .._state.parts import State
from .entries import Checkpoint, Replacing
from .format import prepare_checkpoint, stored_version
from .shelf import Shelf, beside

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
        self._misnamed: tuple[int, int, str] | None = None  # a past stop, the true step, a new file
        self._paths: set[str] = set()  # that were saved to at that stop
        self._has_told_misnamed = False
        self.last: tuple[int, str] | None = None  # the step and the path of this rank's last write

    def progress(self) -> Progress:
        version = self._standing.version()
        return Progress(version.step, version.is_agreed, self._state.epochs.counts())

    def has_epoch_schedule(self) -> bool:
        return self._state.epochs.has_schedule()

    def spares(self, path: str | os.PathLike[str], stop: Stop | None) -> bool:
        """Whether the run is past that stop, and `path` holds the model of the stop already."""
        if stop is None:
            return False
        own = self._standing.version()
        is_past = stop.step < own.step and not stop.is_overrun
        find = functools.partial(stored_version, path, self._weights.model)
        found = self._weights.holders.on_first(find) if is_past else None
        self._watch_names(os.fspath(path), stop.step, is_new_and_late=is_past and found is None)
        if found is None or not stop.step <= found.step < own.step:
            return False
        # A resume gives the run a new name.
        return not stop.turns or bool(found.run_id == own.run_id)

    def save(
        self,
        path: str | os.PathLike[str],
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
        on_first(lambda: self._write(path, state, is_asked, is_global))

    def copy_own(
        self, path: str, frozen: bool | None, in_step: bool, is_global: bool
    ) -> Callable[[], None]:
        """Returns the write of the replica's own model, or of the global one if there is any. Of a
        group only rank 0 calls this. Except under FSDP2, another thread may write meanwhile."""
        state = self._state.for_checkpoint(self._weights.model, in_step)
        self._add_origin(state, frozen, agreed=False, is_asked=False)
        if self._weights.shard is not None:
            return lambda: self._write(path, state, is_asked=False, is_global=is_global)
        with self._training.showing_global() if is_global else contextlib.nullcontext():
            return self._prepare(path, state, is_asked=False, copies=True)

    def _write(
        self, path: str | os.PathLike[str], state: Any, is_asked: bool, is_global: bool
    ) -> None:
        with self._training.showing_global() if is_global else contextlib.nullcontext():
            self._prepare(path, state, is_asked, copies=False)()

    def _add_origin(self, state: Any, frozen: bool | None, agreed: bool, is_asked: bool) -> None:
        if self._origin is not None:
            if frozen is None:
                self._origin.warn_if_mostly_base(state, is_asked)
            elif not frozen:
                state.update(self._origin.without_base(self._training.unite if agreed else None))
            self._origin.warn_of_losses(state)

    def _prepare(
        self, path: str | os.PathLike[str], state: Any, is_asked: bool, copies: bool
    ) -> Callable[[], None]:
        version, course = self._standing.version(), self._training.course
        make_room = functools.partial(self._shelf.make_room, is_asked=is_asked)
        terms = Replacing(self._standing.replaces_until(), make_room)
        record = course.record() if course.has_local_steps else None
        rest = Checkpoint(version, state, record, self._standing.job)
        write_to = prepare_checkpoint(path, self._weights.model, rest, copies)

        def write() -> None:
            is_written = write_to(path, terms)
            self.last = version.step, os.path.abspath(path)
            if is_written:
                tell_save(path, version.step)
            if is_written or version.is_agreed:
                return
            text = f"{os.fspath(path)} stays as it is: another replica has saved a later step there"
            if version.steps_outside(version.run_id):
                own = beside(path, f"alone-{self._replica_name}")
                write_to(own, terms)
                self.last = version.step, os.path.abspath(own)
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
