"""Lets several transformers Trainers, which train one model together, share one output_dir.

Each of these *replicas* would otherwise write the same checkpoints, and delete those that another
considers the best. With SharedFolder only one replica does each save. It leaves *notes* on which
checkpoint is the best, and the other replicas copy them into their TrainerState.

SharedFolder.save(kind, version, write, follow) takes the folder's lock. If another replica has made
the last save, follow() gets its notes. Then write() runs, unless that save has our version or a
later one. `folder.held()` takes only the lock.

The Trainer calls `save_checkpoint` during the training. `remove_all_but_best` follows its last
epoch, and `take_best` comes at its end.
"""

from __future__ import annotations

import functools
import json
import os
import shutil
from pathlib import Path
from typing import Any

import transformers

from .._storage.entries import Saved
from ._framework_replica import BEST_NAME, FrameworkReplica
from ._resume_marker import ResumeMarker
from ._saving import replaced, save_with_transformers
from ._shared_folder import Notes, SharedFolder

# The key in TrainerState.stateful_callbacks under which a checkpoint stores what weightmesh needs
# for a resume: the run's name, the model's version, and the state of the sync schedule.
RECORD = "weightmesh"


class Saver:
    """Writes the checkpoints of one training. Create `folder` before `replica`.

    `marker` is told of each checkpoint, so that an interrupted training can resume from the last.
    """

    def __init__(
        self,
        trainer: Any,
        folder: SharedFolder,
        replica: FrameworkReplica,
        marker: ResumeMarker | None,
    ) -> None:
        self._marker = marker
        self._trainer, self._folder, self._replica = trainer, folder, replica
        self._args, self._state = trainer.args, trainer.state
        vars(self._state).setdefault("best_global_step", None)  # older releases lack this field
        self.saved_step: int = self._state.global_step  # of the last checkpoint, or the loaded one
        self._sign = 1 if self._args.greater_is_better else -1  # makes a higher score better
        self._trainers_save = trainer._save_checkpoint  # the original, before it is replaced
        folder.begin(replica.steps)
        # The name of another run whose checkpoint we loaded but did not continue. It is cleared
        # once that run's checkpoints have been moved aside.
        self._dropped_run = replica.mesh.dropped_run

    def save_checkpoint(self, *arguments: object, **named: object) -> None:
        """Replaces the Trainer's method, to share the folder and to record each checkpoint."""
        stop_handler, usual = self._replica.stop_handler, str(self._args.output_dir)

        def save(folder: str) -> Saved:
            if folder == usual:  # a fallback folder is ours alone
                write = functools.partial(self._write, *arguments, **named)
                self._folder.save("checkpoint", self._replica.version, write, self._follow)
            else:
                with replaced(self._args, output_dir=folder):
                    self._save_unshared(*arguments, **named)
            self.saved_step = self._state.global_step
            path = os.path.join(folder, f"checkpoint-{self.saved_step}")
            if not os.path.isdir(path) and os.path.isdir(folder):  # another replica's is better
                path = transformers.trainer_utils.get_last_checkpoint(folder) or path
            if self._marker is not None:
                self._marker.note_checkpoint(self.saved_step, path)
            return Saved.at(self.saved_step, path)

        # The handler adds a fallback to the local disk, and answers the operator's request.
        if stop_handler.plan.write or stop_handler.is_signalled():
            stop_handler.save(usual, save)
        else:
            self._replica.mesh.report_checkpoint(0, *save(usual))

    def _save_unshared(self, *arguments: object, **named: object) -> None:
        """Saves without coordination, for a folder to which no other replica writes."""
        self._state.stateful_callbacks[RECORD] = self._replica.record()
        save = functools.partial(self._trainers_save, *arguments, **named)
        # Runs the save so that all ranks get its path or its error.
        save_with_transformers(self._trainer, self._replica.ranks, save)

    def remove_all_but_best(self) -> None:
        """Does the Trainer's final clean-up under the lock. Its own fails if replicas race."""
        # This writes nothing. It only reads the notes, because a replica that has joined after the
        # last save has not yet learned which checkpoint is the best.
        self._folder.save("checkpoint", self._replica.version, lambda: None, self._follow)
        best = self._state.best_model_checkpoint
        if self._args.save_total_limit != 1 or best is None or not self._args.should_save:
            return
        # After a resume, the best checkpoint may be in another folder, which we must not clean up.
        folder = Path(self._trainer._get_output_dir(getattr(self._trainer, "_trial", None)))
        with self._folder.held():
            for path in folder.glob("checkpoint-[0-9]*") if os.path.exists(best) else ():
                if not path.samefile(best) and path.name.rpartition("-")[2].isdecimal():
                    shutil.rmtree(path, ignore_errors=True)

    def take_best(self) -> None:
        """Fetches the run's best model if a peer has a better one. Ours must be loaded already."""
        state = self._state
        own = None if state.best_model_checkpoint is None else self._sign * float(state.best_metric)
        # All replicas get the model with the highest score. This is that score, if it beats ours.
        better = self._replica.take_best(own)
        if better is not None:
            folder = os.path.join(self._args.output_dir, BEST_NAME)
            with self._folder.held():
                self._trainer.save_model(folder, _internal_call=True)  # does not push to the hub
            state.best_metric, state.best_model_checkpoint = self._sign * better, folder
            state.best_global_step = None

    def _move_dropped_run(self) -> None:
        """Moves that run's checkpoints aside, or the Trainer would overwrite or resume them."""
        folder = Path(self._args.output_dir)
        for path in list(folder.glob("checkpoint-[0-9]*")):
            aside = folder / self._replica.dropped_folder / path.name
            # Other replicas of this folder may have begun the run from one of them.
            is_best = path == Path(self._state.best_model_checkpoint or "")
            if _run_of(path) == self._dropped_run and not is_best and not aside.exists():
                os.renames(path, aside)
        self._dropped_run = None

    def _write(self, *arguments: object, **named: object) -> Notes:
        """Saves as the replica whose turn it is, and returns the notes for the others."""
        state = self._state
        if self._dropped_run is not None and self._args.should_save:
            self._move_dropped_run()
        self._save_unshared(*arguments, **named)
        best = state.best_model_checkpoint
        return {
            "step": state.global_step,
            "metric": None if state.best_metric is None else float(state.best_metric),
            "best_step": state.best_global_step,
            # Other machines may have the folder under another path.
            "best": best and os.path.relpath(best, self._args.output_dir),
        }

    def _follow(self, notes: Notes) -> None:
        """Adopts a peer's best checkpoint, so that our Trainer does not delete it as an old one."""
        state = self._state
        if notes["metric"] is None:
            return
        # Our own best stays only if it is better, and from an evaluation after the peer's save.
        is_newer = (state.best_global_step or 0) > notes["step"]
        keeps_own = is_newer and self._sign * state.best_metric > self._sign * notes["metric"]
        if not keeps_own:
            state.best_metric, state.best_global_step = notes["metric"], notes["best_step"]
        best = notes["best"] and os.path.join(self._args.output_dir, notes["best"])
        state.best_model_checkpoint = best


def _run_of(checkpoint: Path) -> str | None:
    """The name of the run that wrote this checkpoint, if it is known."""
    try:
        state = json.loads((checkpoint / "trainer_state.json").read_bytes())
        return str(state["stateful_callbacks"][RECORD]["version"][0])
    except (OSError, ValueError, LookupError, TypeError):
        return None
