"""What a Mesh tells its launcher, which shows it to the user.

Each kind of news is one small file in the launcher's private folder, and the last writer wins. So a
trainer never waits for the launcher. launcher/reporter.py reads the files.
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

from ._folder import write_json

_log = logging.getLogger("weightmesh")

FOLDER_VARIABLE = "WEIGHTMESH_NEWS_FOLDER"
MESH = "mesh"  # it exists once a Mesh is being made
START = "start"  # the step at which the training begins
ENTERED = "entered-"  # and the trainer's number: CLOCK_BOOTTIME when its last Mesh was ready
FINISHED = "finished"  # the step of a resumed job, if a loop has found nothing left to do
KEPT = "kept"  # where the old checkpoint is, after the job has started over
SAVE = "save"  # [path, step]
PREEMPTED = "preempted"  # it exists if a signal to some machine has ended a --ddp script on all
EVICTED = "evicted"  # the launcher makes it before it sends SIGTERM for that reason
PROGRESS = "progress"  # [step, total or 0, replicas, time.monotonic()]; the launcher must create it
_PROGRESS_SECONDS = 0.25


def _path(name: str) -> Path | None:
    folder = os.environ.get(FOLDER_VARIABLE)
    return Path(folder, name) if folder else None


def _publish(name: str, value: object) -> None:
    if (path := _path(name)) is not None:
        with contextlib.suppress(OSError):  # the folder may be hidden from a container
            write_json(path, value, threading.get_native_id())


def publish_save(path: str, step: int) -> None:
    """Any thread may call it."""
    _publish(SAVE, [path, step])


def publish_preemption() -> None:
    _publish(PREEMPTED, True)


def is_evicted() -> bool:
    return os.path.exists(_path(EVICTED) or "")


def publish_moved_checkpoint(path: str) -> None:
    _publish(KEPT, path)


class EventPublisher:
    """Of one Mesh. Only rank 0 tells its steps."""

    def __init__(self, rank: int) -> None:
        _publish(MESH, True)
        self._is_first = rank == 0
        self._pending_start: int | None = None  # until it is clear that the training goes on
        progress = _path(PROGRESS)
        is_wanted = self._is_first and progress is not None and os.path.exists(progress)
        self._due_at = 0.0 if is_wanted else math.inf

    def publish_start(self, step: int, replicas: Callable[[], int], may_be_finished: bool) -> None:
        """replicas() is 0 if this one is alone."""
        trainer = os.environ.get("WEIGHTMESH_LOCAL_REPLICA", "")
        _publish(ENTERED + trainer, time.clock_gettime(time.CLOCK_BOOTTIME))
        if self._is_first and replicas():
            self._pending_start = step
            if not (step and may_be_finished):
                self._flush_start()

    def publish_loop(self, step: int, end: float) -> None:
        """The script asks for a loop. As far as it has said, its training ends at `end`."""
        if self._pending_start is None or step < end:
            self._flush_start()
        else:
            _log.info("the job has done %d steps, so the loop to step %s trains nothing", step, end)
            _publish(FINISHED, step)

    def _flush_start(self) -> None:
        if self._pending_start is not None:
            _publish(START, self._pending_start)
            self._pending_start = None

    def publish_step(self, step: int, total: float, replicas: Callable[[], int]) -> None:
        """`total` is the length of the run, or 0."""
        self._flush_start()
        now = time.monotonic()
        if now >= self._due_at:
            self._due_at = now + _PROGRESS_SECONDS
            _publish(PROGRESS, [step, int(total) if total < math.inf else 0, replicas(), now])
