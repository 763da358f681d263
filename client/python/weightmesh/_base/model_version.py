"""Ranks models by how much of a run's training they contain.

In a *run*, several *replicas* (copies of the model) train together, and may save to the same file.
The rank decides whether one's checkpoint may overwrite another's. The step count alone is not
enough: a replica that was cut off from its run keeps training and counting, but its model lacks
what the others have learned since.

A *job* is the whole training, across restarts, each of which may be a new run.
"""

from __future__ import annotations

import time
from typing import NamedTuple

from .job import Job


class ModelVersion(NamedTuple):
    """The version of one model. Within one run, exact versions compare as tuples.

    So `shared_step` counts first, and steps that were taken alone only break ties.
    """

    run_id: str
    shared_step: int  # the last step that was taken together with the run
    step: int
    is_agreed: bool = False  # it is a global average over at least half of the run
    is_quantized: bool = False  # it descends from an 8-bit copy, so any exact version beats it

    def is_ahead_of(self, other: ModelVersion) -> bool:
        """Whether this is the better model. Versions of different runs cannot be compared."""
        if self.run_id != other.run_id:
            return False
        if self.is_quantized != other.is_quantized:
            return bool(other.is_quantized)
        return self > other

    def steps_outside(self, run_id: str) -> int:
        """How many steps were not taken with that run."""
        return max(self.step - self.shared_step, 0) if run_id == self.run_id else self.step


class VersionTracker:
    """Keeps the ModelVersion of a Mesh's model up to date, and knows which job it belongs to."""

    def __init__(self, run_id: str, shared_step: int, began_at: float) -> None:
        self.began_at = began_at  # a time.time(); older files are from an earlier launch
        self.is_apart = False  # cut off from the run, as the library reports
        self.has_left = False  # the Mesh has left its run
        self.run_id = run_id
        self.job = Job(0)  # not known yet
        self.job_at = began_at  # since when the model belongs to that job
        self.is_resumed = False  # the run began from a checkpoint of its job
        self.request = ""  # the name of the user's request to begin a new job, if any
        self.step = self._shared_step = shared_step
        self._agreed_step: int | None = None  # the step of the last successful global average
        self._agreed_at = began_at  # when the last average of more than half of the run began

    def take_job(self, job: Job, is_resumed: bool) -> None:
        """Sets the job. Our start-over request now counts as done, even if the job is older."""
        if self.job.number not in (0, job.number):
            self.job_at = time.time()
        self.job = job._replace(start_over=self.request or job.start_over)
        self.is_resumed = is_resumed

    def follow(self, step: int, shared_step: int, is_apart: bool) -> None:
        """Takes the library's view after a sync."""
        self.step, self.is_apart = step, is_apart
        self._shared_step = max(self._shared_step, shared_step)

    def note_replaced(self) -> None:
        """The run's weights have replaced the model's."""
        self._shared_step, self._agreed_step = 0, None

    def note_consensus(self, seconds: float, is_half: bool) -> None:
        """Records a successful global average, which took `seconds`.

        `is_half` says that exactly half of the run took part. The other half may have a later
        model, so this one gets no right to replace newer files.
        """
        self._shared_step = self._agreed_step = self.step
        if not is_half:
            self._agreed_at = time.time() - seconds

    def version(self) -> ModelVersion:
        """The present version. It never decreases, unless the weights are replaced."""
        if not self.is_apart:
            self._shared_step = max(self._shared_step, self.step)
        is_agreed = self._agreed_step == self.step
        return ModelVersion(self.run_id, self._shared_step, self.step, is_agreed)

    def protected_since_time(self) -> float:
        """A time.time(). Only a file written after it is protected by having a better version.

        An older file is outdated: it is from an earlier launch, or from before the global average
        that this model is. The model may replace it, whatever its version.
        """
        return self._agreed_at if self._agreed_step == self.step else self.began_at
