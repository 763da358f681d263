"""The hooks through which a Mesh tells its checkpoint logic where the training loop is.

A script loops with `for step in mesh.until(stop)` or `mesh.epochs(...)`, and calls Mesh.step in the
body. Checkpointer implements the hooks for `Mesh(checkpoint=)`, to save at safe moments. A Mesh
without a checkpoint uses this base class, whose hooks do nothing.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from .._storage.locations import LocationLike


class CheckpointHooks:
    """All ranks call each hook. A hook may save, and may raise SystemExit or KeyboardInterrupt."""

    saves = False  # whether `at_end` averages and saves the model

    def busy(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds each loop and each call of the Mesh. Signals are deferred within it."""
        return contextlib.nullcontext()

    def before_iteration(self) -> None:
        """A loop over Mesh.until or Mesh.epochs is about to yield the next step."""

    def after_step(self, in_loop: bool) -> None:
        """Mesh.step is about to return. `in_loop` says that such a loop is running."""

    def at_stop(self, is_epoch: bool) -> None:
        """A loop has reached its last step, and more training follows, such as the next epoch."""

    def at_end(self, is_sure: bool) -> None:
        """A loop has ended that may be the last. `is_sure`: the script gave the run's length."""

    def after_end(self) -> None:
        """The last loop is about to return to the script, after any end-of-epoch code."""

    @contextlib.contextmanager
    def saving(self, path: LocationLike) -> Iterator[None]:
        """Surrounds the write of Mesh.save."""
        yield

    def close(self) -> None:
        """The Mesh has left its run."""
