"""Prints when training begins, how far it has come, and which checkpoints it has saved.

`weightmesh run` does not parse the output of its *trainers*, the processes that run the user's
script. Instead the weightmesh package inside a Python trainer publishes each event as a small JSON
file (_base/trainer_events.py), which this module polls. The event MESH says that a trainer has
created a weightmesh.Mesh, and so will publish the others.

Of a trainer in C or C++ only the daemon's flag `has_trained` is known: it has been in a training
run.

The launcher calls `follow` while the trainers run, and then `conclude`. The other events are:

- START: the step at which the training begins.
- PROGRESS and SAVE: the present step, and the path and step of the last checkpoint.
- FINISHED: the step of a resumed job that had nothing left to do.
- KEPT: where the old checkpoint is after --start-over.
- ENTERED: when a trainer's Mesh was ready.
- PREEMPTED: see `was_preempted`.
"""

from __future__ import annotations

import collections
import contextlib
import math
import os
import time
from pathlib import Path
from typing import Any

from ..._base import trainer_events
from ..._base.folder import read_json
from ..._base.messages import say
from ..arguments.ddp_plan import FLAG_ADVICE
from .console import Console
from .progress import count

# At most one "saved" line in this time. Each replica reports the same checkpoint, and a script may
# save in every step.
_SAVE_LINE_SECONDS = 60.0
# The speed is the mean over this many progress reports. At four a second that is 25 s, which
# smooths out single syncs.
_REPORTS_MAX = 100
_STALE_SECONDS = 10.0  # without a report for this long, the speed is no longer shown
_STEPS_MAX = 2**46  # a larger total means that the run has no end
_NO_MESH = (
    "no trainer on this machine has joined the run, so the script has shared nothing with other "
    "replicas. It must create a weightmesh.Mesh (in C++ a weightmesh::Replica) and call step() "
    f"after each optimizer step: see client/docs/python.md. {FLAG_ADVICE}"
)
_NO_DDP = "the script has trained no DistributedDataParallel model, so no weights were shared"


def describe_progress(step: int, total: int, replicas: int, steps_per_second: float) -> str:
    """The text of the progress line. `total` and `steps_per_second` are 0 if unknown."""
    has_end = step <= total < _STEPS_MAX and total > 0
    parts = [f"step {step} of {total} ({100 * step // total} %)" if has_end else f"step {step}"]
    if steps_per_second > 0:
        digits = ".0f" if steps_per_second >= 100 else ".3g"
        parts.append(f"{steps_per_second:{digits}} steps/s")
    if steps_per_second > 0 and has_end:
        minutes, seconds = divmod(math.ceil((total - step) / steps_per_second), 60)
        hours, minutes = divmod(minutes, 60)
        parts.append(f"{hours}:{minutes:02}:{seconds:02} left")
    return ", ".join([*parts, count(replicas, "replica") if replicas else "alone"])


class Reporter:
    """Creates `folder`, in which the trainers publish their events."""

    def __init__(self, folder: Path, console: Console) -> None:
        self.folder = folder
        self._console = console
        self._has_reported_start = False
        self._reported_save: object = None  # the last SAVE event that was printed
        self._reported_save_at = -math.inf
        # The latest PROGRESS events, each [step, total steps, replicas, time.monotonic()].
        self._reports: collections.deque[Any] = collections.deque(maxlen=_REPORTS_MAX)
        folder.mkdir()
        if console.shows_progress:
            (folder / trainer_events.PROGRESS).touch()  # trainers report only if this file exists

    def follow(self, has_trained: bool) -> None:
        """Prints the new events, and redraws the progress line. Call it a few times a second."""
        # Read the save before the start, so that "saved" is never printed before "training begins".
        save = self._read(trainer_events.SAVE)
        self._report_start(has_trained)
        if time.monotonic() > self._reported_save_at + _SAVE_LINE_SECONDS:
            self._report_save(save)
        if self._console.shows_progress:
            self._console.show_progress(self._describe_progress())

    def conclude(self, has_trained: bool, should_have_trained: bool, is_ddp: bool = False) -> None:
        """Prints the last events once the trainers have ended, and warns if nothing was trained."""
        self._console.show_progress("")
        self._report_start(has_trained=False)  # only the trainers' own event counts at the end
        self._report_save(self._read(trainer_events.SAVE))
        step = self._read(trainer_events.FINISHED)
        if should_have_trained and not self._has_reported_start and step is not None:
            say(
                f"the job is finished: its checkpoint has all {step} steps, so nothing was "
                "trained. To train again and keep that file, pass --start-over on the first machine"
            )
        # A Mesh that could not join its run has logged that itself.
        if should_have_trained and not has_trained and not self._read(trainer_events.MESH):
            say(_NO_DDP if is_ddp else _NO_MESH)

    @property
    def was_preempted(self) -> bool:
        """Whether a signal to one machine has ended a --ddp script on all machines."""
        return bool(self._read(trainer_events.PREEMPTED))

    def entered_at(self, trainer: str) -> float:
        """When the trainer with this WEIGHTMESH_LOCAL_REPLICA last entered a run.

        The clock is CLOCK_BOOTTIME. Returns -inf if it never has, and inf if the trainers publish
        no events.
        """
        if not self._read(trainer_events.MESH):
            return math.inf
        return float(self._read(trainer_events.ENTERED + trainer) or -math.inf)

    def _read(self, name: str) -> Any:
        """The value of the event `name`, or None if it has not been published."""
        with contextlib.suppress(OSError):
            return read_json(self.folder / name)

    def _report_start(self, has_trained: bool) -> None:
        """Prints once that training has begun: on the START event, or else on the daemon's flag."""
        if self._has_reported_start:
            return
        step = self._read(trainer_events.START)
        if step is not None or (has_trained and not self._read(trainer_events.MESH)):
            self._has_reported_start = True
            if kept := self._read(trainer_events.KEPT):
                say(f"the job has started over, and the old checkpoint is kept as {kept}")
            say(f"training goes on from step {step}" if step else "training begins")

    def _report_save(self, save: Any) -> None:
        if save is not None and save != self._reported_save:
            self._reported_save, self._reported_save_at = save, time.monotonic()
            path, step = save
            with contextlib.suppress(OSError, ValueError):
                path = Path(path).relative_to(os.getcwd())
            say(f"saved the model of step {step} to {path}")

    def _describe_progress(self) -> str:
        """The progress line, with the mean speed over the latest reports. Empty at first."""
        report, reports = self._read(trainer_events.PROGRESS), self._reports
        if report is None:
            return ""
        step, total, replicas, reported_at = report
        # This machine's replicas may report different steps, so a small step back means nothing.
        if reports and step < reports[0][0]:  # the script has begun another training
            reports.clear()
        if not reports or report != reports[-1]:
            reports.append(report)
        first_step, _, _, began = reports[0]
        speed = (step - first_step) / (reported_at - began) if reported_at > began else 0
        # Hide the speed if two steps are overdue. The script may evaluate, or wait for others.
        if speed and time.monotonic() > reported_at + max(_STALE_SECONDS, 2 / speed):
            speed = 0
        return f"weightmesh: {describe_progress(step, total, replicas, speed)}"
