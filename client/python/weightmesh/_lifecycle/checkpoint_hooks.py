"""CheckpointHooks: the events that a Mesh tells its Checkpointer."""

from __future__ import annotations

import contextlib
from typing import ContextManager, Iterator

from .._checkpoint.locations import LocationLike


class CheckpointHooks:
    """The events of a Mesh, which need nothing without `checkpoint`. All ranks call each."""

    def busy(self) -> ContextManager[None]:
        """Surrounds each loop and each call of the Mesh."""
        return contextlib.nullcontext()

    def before_iteration(self) -> None:
        """A loop is about to yield a step."""

    def after_step(self, in_loop: bool) -> None:
        """Mesh.step is about to return."""

    def at_stop(self, is_epoch: bool) -> None:
        """A loop has ended, and the run goes on."""

    def at_end(self, is_sure: bool) -> None:
        """A loop has ended. `is_sure`: the script has said that no other follows."""

    def after_end(self) -> None:
        """The script's loop is about to end."""

    @contextlib.contextmanager
    def saving(self, path: LocationLike) -> Iterator[None]:
        """Surrounds the write of Mesh.save."""
        yield

    def close(self) -> None:
        """The Mesh has left its run."""
