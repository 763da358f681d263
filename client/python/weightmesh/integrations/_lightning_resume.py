"""Hooks into Lightning so that a Trainer saves at SIGTERM and resumes at the next start.

weightmesh's MeshCallback promises both without a change to the script. But Lightning's own SIGTERM
handler exits without a checkpoint, and no callback can choose the checkpoint that `fit` resumes
from. So these functions patch the Trainer's private connectors.

An interrupted training leaves a *marker* file, which names its last checkpoint (_resume_marker.py).
"""

from __future__ import annotations

import importlib
import inspect
import os
import signal
import sys
from typing import TYPE_CHECKING, Any, Callable

from .._lifecycle.signals import is_main_thread
from ._resume_marker import ResumeMarker

if TYPE_CHECKING:
    import lightning.pytorch as pl


def use_resume_marker(
    trainer: Any,
    make: Callable[[str, str], ResumeMarker | None],
    run_id: str = "",
    start_over: str = "",
) -> None:
    """Makes the coming `fit` resume from the marked checkpoint, unless the script names one.

    Call it from the `setup` hook. It replaces the method that reads the checkpoint, for one call.
    That call gets the marker from make(folder, name). If `start_over` is not empty, the user wants
    a new training, and the old checkpoints are moved aside, once for each such name.
    """
    if any(getattr(each, "_early_exit", False) for each in trainer.callbacks):
        return  # this fit is a Tuner's search
    connector = trainer._checkpoint_connector
    vars(connector).pop("resume_start", None)  # our patch from a fit that failed before using it
    # Remember the user's dirpath. Lightning is about to fill in a missing one with a folder that is
    # new at each start.
    dirpath = getattr(trainer.checkpoint_callback, "dirpath", None)
    dirpath = vars(trainer).setdefault("_weightmesh_dirpath", dirpath)
    has_own_folder = dirpath is not None and "://" not in str(dirpath)
    if has_own_folder:
        folder, name = str(dirpath), run_id
    else:  # several scripts may share the default folder, so the marker includes the script's name
        folder = str(trainer.default_root_dir)
        name = f"{run_id} {os.path.basename(sys.argv[0] if sys.argv else '')}"

    def resume_start(checkpoint_path: object = None, *arguments: object, **named: object) -> None:
        del connector.resume_start
        marker = make(folder, name)
        if marker and start_over:
            patterns = ["*.ckpt"] if has_own_folder else ["last-signal.ckpt", "checkpoints/*.ckpt"]
            checkpoint_path = marker.start_over(start_over, patterns, checkpoint_path)
        if marker and not checkpoint_path:
            checkpoint_path = marker.find(trainer.global_step)
            # The Trainer has written this file itself, and its hyperparameters may be any objects.
            takes_flag = "weights_only" in inspect.signature(connector.resume_start).parameters
            is_flag_open = takes_flag and not arguments and named.get("weights_only") is None
            if checkpoint_path and is_flag_open:
                named["weights_only"] = False
        connector.resume_start(checkpoint_path, *arguments, **named)

    connector.resume_start = resume_start


def take_sigterm(trainer: Any) -> None:
    """Removes Lightning's SIGTERM handler, which exits with code 0 and without a checkpoint."""
    present, connector = signal.getsignal(signal.SIGTERM), trainer._signal_connector
    is_lightnings = type(present).__module__ == type(connector).__module__
    if is_main_thread() and is_lightnings:
        before = connector._original_handlers.get(signal.SIGTERM)
        signal.signal(signal.SIGTERM, before if callable(before) else signal.SIG_DFL)


def make_exit(trainer: pl.Trainer, code: int) -> SystemExit:
    """The exception for this exit code. For SIGTERM it is Lightning's own, which scripts catch."""
    if code != 128 + signal.SIGTERM:
        return SystemExit(code)
    connector = trainer._signal_connector
    connector.received_sigterm = True
    # Lightning is installed as lightning.pytorch or as pytorch_lightning. Use the Trainer's.
    package = type(connector).__module__.partition(".trainer.")[0]
    exceptions = importlib.import_module(f"{package}.utilities.exceptions")
    end: SystemExit = exceptions.SIGTERMException(code)
    return end
