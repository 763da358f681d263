"""Passes events from training scripts to their launcher, which prints them for the user.

`weightmesh run`, the launcher, starts the scripts as *trainers*. It shows when training begins, its
progress and its checkpoints, but only the Mesh inside a trainer knows those.

Each kind of event is one small JSON file in the launcher's private folder, and the last writer
wins. So a trainer never waits for the launcher. launcher/trainers/reporter.py polls the files.
Without a launcher, the functions here do nothing.

A Mesh makes one EventPublisher. It calls `publish_start` once, `publish_loop` at the start of each
loop, and `publish_step` in each step.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import threading
import time
from pathlib import Path
from typing import Callable

from .folder import write_json

_log = logging.getLogger("weightmesh")

FOLDER_VARIABLE = "WEIGHTMESH_NEWS_FOLDER"

# The names of the files, and what each holds.
MESH = "mesh"  # exists once a Mesh is being created
START = "start"  # the step at which the training begins
# A prefix, followed by the trainer's number. It holds CLOCK_BOOTTIME when its last Mesh was ready.
ENTERED = "entered-"
FINISHED = "finished"  # the step of a resumed job, if a loop has found nothing left to do
KEPT = "kept"  # where the old checkpoint is, after the job has started over
SAVE = "save"  # [path, step] of the last checkpoint
PREEMPTED = "preempted"  # exists if one machine's signal has ended a --ddp script on all
EVICTED = "evicted"  # the launcher creates it before it sends SIGTERM for an eviction
NO_REPLACEMENT = "no-replacement"  # it creates this when a failed trainer can never return
# [step, total or 0, replicas, time.monotonic()]. The launcher creates it if it wants progress.
PROGRESS = "progress"

_PROGRESS_SECONDS = 0.25  # the launcher redraws its progress line no more often


def _path(name: str) -> Path | None:
    """The file of this event, or None without a launcher."""
    folder = os.environ.get(FOLDER_VARIABLE)
    return Path(folder, name) if folder else None


def _publish(name: str, value: object) -> None:
    if (path := _path(name)) is not None:
        with contextlib.suppress(OSError):  # the folder may be hidden from a container
            # The thread's id keeps the temporary files of concurrent writers apart.
            write_json(path, value, threading.get_native_id())


def publish_save(path: str, step: int) -> None:
    """Reports a finished checkpoint. Any thread may call it."""
    _publish(SAVE, [path, step])


def publish_preemption() -> None:
    """Reports that a signal to one machine has ended a --ddp script on all."""
    _publish(PREEMPTED, True)


def has_happened(event: str) -> bool:
    """Whether that event's file exists, such as EVICTED. Always false without a launcher."""
    return os.path.exists(_path(event) or "")


def publish_moved_checkpoint(path: str) -> None:
    """Reports where the old checkpoint was moved when the job started over."""
    _publish(KEPT, path)


class EventPublisher:
    """Publishes the start and the progress of one Mesh. Only rank 0 reports steps."""

    def __init__(self, rank: int) -> None:
        _publish(MESH, True)
        self._is_first = rank == 0
        self._pending_start: int | None = None  # held back until it is clear that training follows
        progress = _path(PROGRESS)
        is_wanted = self._is_first and progress is not None and os.path.exists(progress)
        self._due_at = 0.0 if is_wanted else math.inf  # when to publish the progress next

    def publish_start(self, step: int, replicas: Callable[[], int], may_be_finished: bool) -> None:
        """The Mesh is ready. replicas() is the size of its run, or 0 if it is disconnected.

        `may_be_finished` says that a checkpoint may already contain the whole training.
        """
        trainer = os.environ.get("WEIGHTMESH_LOCAL_REPLICA", "")
        _publish(ENTERED + trainer, time.clock_gettime(time.CLOCK_BOOTTIME))
        if self._is_first and replicas():
            self._pending_start = step
            if not (step and may_be_finished):
                self._flush_start()

    def publish_loop(self, step: int, end: float) -> None:
        """The script begins a loop at `step`. As far as it has said, training ends at `end`."""
        if self._pending_start is None or step < end:
            self._flush_start()
        else:
            _log.info("the job has done %d steps, so the loop to step %s trains nothing", step, end)
            _publish(FINISHED, step)

    def _flush_start(self) -> None:
        """Publishes the start if it was held back."""
        if self._pending_start is not None:
            _publish(START, self._pending_start)
            self._pending_start = None

    def publish_step(self, step: int, total: float, replicas: Callable[[], int]) -> None:
        """Updates the progress a few times a second. `total` is the length of the run, or 0."""
        self._flush_start()
        now = time.monotonic()
        if now >= self._due_at:
            self._due_at = now + _PROGRESS_SECONDS
            _publish(PROGRESS, [step, int(total) if total < math.inf else 0, replicas(), now])
