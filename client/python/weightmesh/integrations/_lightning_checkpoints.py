"""Checkpoints: the checkpoint files of one `fit` of a Lightning Trainer with a MeshCallback.

Several Trainers, the *replicas*, train one model in a *run*, and may share a folder. The usual
files come from the script's ModelCheckpoint callbacks, the *savers*. This module reports those to
the daemon, and writes one more at a signal or an operator's request.

The *marker* is a file that names the last checkpoint. While it is active, the next `fit` resumes
from there. `ranks` are the processes of this Trainer.
"""

from __future__ import annotations

import functools
import os
import time
from typing import Callable

from .._ranks.ranks import Ranks
from .._storage.entries import Saved
from ._framework_replica import FrameworkReplica
from ._lightning_best import take_best
from ._lightning_package import callbacks_of, pl
from ._lightning_savers import SharedSaver, forget_checkpoints, move_aside
from ._resume_marker import ResumeMarker
from ._saving import save_with_lightning

_SIGNAL_NAME = "last-signal.ckpt"  # saved at a signal or a stop; ckpt_path="last" finds it


class Checkpoints:
    """Create it before the replica joins, so that it can tell older files from those of the run.

    replica() must work from `begin` on.
    """

    def __init__(
        self,
        trainer: pl.Trainer,
        ranks: Ranks,
        marker: ResumeMarker | None,
        replica: Callable[[], FrameworkReplica],
    ) -> None:
        self._trainer, self._ranks, self._marker, self._replica = trainer, ranks, marker, replica
        self.savers = callbacks_of(trainer, pl.callbacks.ModelCheckpoint)
        self._reported_step = 0  # the global_step of the savers' last reported checkpoint
        self._dropped_file: os.stat_result | None = None  # another run's loaded checkpoint, to keep
        # For each saver: the wrapper that lets only one replica write each file.
        self._shared = {
            id(saver): SharedSaver(saver, self._ranks, lambda: self._replica().version)
            for saver in self.savers
            if "://" not in str(saver.dirpath)
        }

    def begin(self) -> None:
        """Patches the savers until `release`, so that the replicas can share their folders."""
        for shared in self._shared.values():
            shared.begin()

    def release(self) -> None:
        for shared in self._shared.values():
            shared.release()

    def forget_loaded(self) -> None:
        """The loaded checkpoint is of another run. Forgets its scores, and protects its file."""
        for saver in self.savers:
            forget_checkpoints(saver)
        # Lightning gives a new file another name if its own is taken. The signal's name is fixed.
        path = str(self._trainer.ckpt_path)
        if os.path.basename(path) == _SIGNAL_NAME and os.path.isfile(path):
            self._dropped_file = os.stat(path)

    def report_new(self) -> None:
        """Reports new checkpoints. It polls the savers, as no hook names a checkpoint's file."""
        for saver in self.savers:
            path = getattr(saver, "_last_checkpoint_saved", "")
            if path and saver._last_global_step_saved > self._reported_step:
                self._reported_step = saver._last_global_step_saved
                self._replica().mesh.report_checkpoint(0, *Saved.at(self._reported_step, path))
                if self._marker is not None and not saver.save_weights_only:
                    self._marker.note_checkpoint(self._reported_step, path)

    def is_timed_save_due(self) -> bool:
        """Whether some saver's `train_time_interval` is over. All ranks call it together."""
        return any(map(self._is_time_to_save, self.savers))

    def save_for_resume(self) -> None:
        """Saves for a signal or an operator. `stop_handler` may fall back to the local disk."""
        trainer, saver = self._trainer, next(iter(self.savers), None)
        usual = str(saver.dirpath if saver else trainer.default_root_dir)

        def save(folder: str) -> Saved:
            path = os.path.join(folder, _SIGNAL_NAME)
            if self._dropped_file and self._ranks.rank == 0:
                move_aside(path, self._dropped_file, self._replica().dropped_folder)
            write = functools.partial(save_with_lightning, trainer, self._ranks, path)
            shared = self._shared.get(id(saver)) if folder == usual else None
            if shared:
                shared.save_as(path, write)
            else:
                write()
            if self._marker is not None:
                self._marker.note_checkpoint(trainer.global_step, path)
            return Saved.at(self._replica().steps, path)

        self._replica().stop_handler.save(usual, save)

    def take_best_of_run(self) -> None:
        """Gives each saver the best checkpoint of all replicas. All of them call it together."""
        unsharded = pl.strategies.SingleDeviceStrategy, pl.strategies.DDPStrategy
        if isinstance(self._trainer.strategy, unsharded):
            for saver in self.savers:
                if saver.monitor is not None and saver.save_top_k != 0:
                    take_best(self._trainer, saver, self._replica())

    def mark_interrupted(self) -> None:
        """Makes the next `fit` resume this training."""
        self.report_new()
        if self._marker is not None:
            self._marker.activate()

    def mark_finished(self) -> None:
        """Makes the next `fit` start anew."""
        if self._marker is not None:
            self._marker.is_active = False

    def _is_time_to_save(self, saver: pl.callbacks.ModelCheckpoint) -> bool:
        """Whether this saver's `train_time_interval` is over, by the clock of rank 0."""
        if saver._train_time_interval is None or saver._last_time_checked is None:
            return False
        seconds = time.monotonic() - saver._last_time_checked
        is_due = seconds >= saver._train_time_interval.total_seconds()
        return self._ranks.holds_on_any(is_due and self._ranks.rank == 0)
