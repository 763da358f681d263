"""Hooks into Lightning so that a Trainer saves at SIGTERM and resumes at the next start.

Lightning's own SIGTERM handler exits without a checkpoint, and no callback can choose the
checkpoint that `fit` resumes from. So these functions patch the Trainer's private connectors.
_resume_marker.py records which checkpoint that is.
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
    That call gets the marker from make(folder, name). `start_over` is the user's start-over name,
    if any.
    """
    if any(getattr(each, "_early_exit", False) for each in trainer.callbacks):
        return  # this fit is a Tuner's search
    connector = trainer._checkpoint_connector
    vars(connector).pop("resume_start", None)
    # Remember the user's dirpath. Lightning is about to fill in a missing one with a folder that is
    # new at each start.
    given = getattr(trainer.checkpoint_callback, "dirpath", None)
    given = vars(trainer).setdefault("_weightmesh_dirpath", given)
    is_own = given is not None and "://" not in str(given)
    folder = str(given if is_own else trainer.default_root_dir)
    name = run_id if is_own else f"{run_id} {os.path.basename(sys.argv[0] if sys.argv else '')}"

    def resume_start(checkpoint_path: Any = None, *arguments: Any, **named: Any) -> None:
        del connector.resume_start
        marker = make(folder, name)
        if marker and start_over:
            patterns = ["*.ckpt"] if is_own else ["last-signal.ckpt", "checkpoints/*.ckpt"]
            checkpoint_path = marker.start_over(start_over, patterns, checkpoint_path)
        if marker and not checkpoint_path and (checkpoint_path := marker.find(trainer.global_step)):
            # The Trainer has written this file itself, and its hyperparameters may be any objects.
            takes_flag = "weights_only" in inspect.signature(connector.resume_start).parameters
            if takes_flag and not arguments and named.get("weights_only") is None:
                named["weights_only"] = False
        connector.resume_start(checkpoint_path, *arguments, **named)

    connector.resume_start = resume_start


def take_sigterm(trainer: Any) -> None:
    """Removes Lightning's SIGTERM handler, which exits with code 0 and without a checkpoint."""
    present, connector = signal.getsignal(signal.SIGTERM), trainer._signal_connector
    if is_main_thread() and type(present).__module__ == type(connector).__module__:
        before = connector._original_handlers.get(signal.SIGTERM)
        signal.signal(signal.SIGTERM, before if callable(before) else signal.SIG_DFL)


def make_exit(trainer: pl.Trainer, code: int) -> SystemExit:
    """The exception for this exit code. For SIGTERM it is Lightning's own, which scripts catch."""
    if code != 128 + signal.SIGTERM:
        return SystemExit(code)
    connector = trainer._signal_connector
    connector.received_sigterm = True
    package = type(connector).__module__.partition(".trainer.")[0]
    end: SystemExit = importlib.import_module(f"{package}.utilities.exceptions").SIGTERMException(
        code
    )
    return end
