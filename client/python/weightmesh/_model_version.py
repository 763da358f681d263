"""How much of a run's training a replica's model has. That decides which file replaces which."""

from __future__ import annotations

import time
from typing import NamedTuple

from ._job import Job


class ModelVersion(NamedTuple):
    """Exact versions of one run compare as tuples. So steps that were taken alone count only among
    models that have equally much of the run."""

    run_id: str
    shared_step: int  # up to this step the model has the run's training
    step: int
    is_agreed: bool = False  # it is the mean of at least half of the run
    is_quantized: bool = False  # it has the noise of an 8-bit copy, so any exact one is ahead of it

    def is_ahead_of(self, other: ModelVersion) -> bool:
        is_better = (other.is_quantized, self) > (self.is_quantized, other)
        return self.run_id == other.run_id and is_better

    def steps_outside(self, run_id: str) -> int:
        """How many steps were not taken with that run."""
        return max(self.step - self.shared_step, 0) if run_id == self.run_id else self.step


class VersionTracker:
    """Follows the version of a Mesh's model. The library says whether the replica is apart."""

    def __init__(self, run_id: str, shared_step: int, began_at: float) -> None:
        self.began_at = began_at  # older files are of an earlier job, whatever name it had
        self.is_apart = False
        self.has_left = False
        self.run_id = run_id
        self.job, self.job_at = Job(0), began_at  # and since when the model is of that job
        self.is_resumed = False  # the run has begun with a file of its job
        self.request = ""  # the name by which this replica was asked to start over
        self.step = self._shared_step = shared_step
        self._agreed_step: int | None = None  # own step of the last consensus that succeeded
        self._agreed_at = began_at

    def take_job(self, job: Job, is_resumed: bool) -> None:
        """A request to start over is settled from now on, even if the job is older."""
        if self.job.number not in (0, job.number):
            self.job_at = time.time()
        self.job = job._replace(start_over=self.request or job.start_over)
        self.is_resumed = is_resumed

    def follow(self, step: int, shared_step: int, is_apart: bool) -> None:
        self.step, self.is_apart = step, is_apart
        self._shared_step = max(self._shared_step, shared_step)

    def note_replaced(self) -> None:
        """The run's weights have replaced the model's."""
        self._shared_step, self._agreed_step = 0, None

    def note_consensus(self, seconds: float, is_half: bool) -> None:
        """It has taken this many `seconds`. The other half of a run may have a later model, whose
        file must stay."""
        self._shared_step = self._agreed_step = self.step
        if not is_half:
            self._agreed_at = time.time() - seconds

    def version(self) -> ModelVersion:
        """No later version is behind it, until the weights are replaced."""
        if not self.is_apart:
            self._shared_step = max(self._shared_step, self.step)
        is_agreed = self._agreed_step == self.step
        return ModelVersion(self.run_id, self._shared_step, self.step, is_agreed)

    def replaces_until(self) -> float:
        """The model replaces a file that was written until then, whatever version that has."""
        return self._agreed_at if self._agreed_step == self.step else self.began_at
