"""Decides where a model is written when other replicas of the run may write to the same path.

- Normally it replaces the checkpoint, under the path's *lease*, a lock among the replicas.
- It is skipped if another replica has just written the same or a later version.
- *Quantized* weights, which descend from an 8-bit copy that came over a slow link, never replace
  exact ones. They go to `PATH.quantized` if they are far ahead.
- A replica that was cut off from the run does not replace the run's later checkpoint. Its model
  goes to `PATH.alone-NAME`, so that its training is not lost.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import logging
from typing import Callable, NamedTuple

from .._base.model_version import ModelVersion, VersionTracker
from .._base.trainer_events import publish_save
from .._ranks.ranks import Ranks
from .._storage.entries import Header, Saved
from .._storage.lease import Lease
from .._storage.locations import Location, beside, full_name
from .fallbacks import FindHeader, quantized_location, remove_local_copies

_log = logging.getLogger("weightmesh")

# Quantized weights are not worth an upload over their slow link if an exact file has this share of
# their steps.
_EXACT_SHARE_MIN = 0.9


class PreparedModel(NamedTuple):
    """A snapshot that is ready to be written."""

    version: ModelVersion
    write: Callable[[Location], bool]  # returns False if a later version of the run stays there
    is_explicit: bool  # the script has called Mesh.save


class WritePolicy:
    """Applies the rules above. `tracker` knows our run and our job, which spans restarts.

    All ranks in `writers` call `write` together, on the writing thread.
    """

    def __init__(
        self, tracker: VersionTracker, replica_name: str, writers: Ranks, find_header: FindHeader
    ) -> None:
        self._tracker, self._replica_name = tracker, replica_name
        self._writers, self._find_header = writers, find_header

    def is_of_run(self, header: Header) -> bool:
        """Whether this run, and not an earlier job of the same name, has written that file."""
        own = self._tracker
        return (header.version.run_id, header.job.number) == (own.run_id, own.job.number)

    def write(self, model: PreparedModel, path: Location, lease: Lease) -> Saved:
        """Writes `model` to `path`, next to it, or not at all. Returns what to show the user."""
        version, on_first = model.version, self._writers.on_first
        is_needed = on_first(lambda: self._acquire_lease(lease, path, version))
        exact_step = on_first(lambda: self._exact_step(path)) if version.is_quantized else 0
        if exact_step:
            lease.close()  # the replicas with exact weights must not wait for a slow link
            if exact_step < _EXACT_SHARE_MIN * version.step:
                model.write(quantized_location(path))
            if model.is_explicit:
                _log.warning("%s stays as it is: this replica's weights are quantized", path)
            return Saved(exact_step, full_name(path))
        if not is_needed or model.write(path):
            publish_save(full_name(path), version.step)
            remove_local_copies(path, self._tracker.job.number, version.step, self._find_header)
        elif not version.is_agreed:  # after a global average, the other replica's file is as good
            text = f"{path} stays as it is: another replica has saved a later step there"
            if version.steps_outside(version.run_id):  # some steps were taken alone
                path = beside(path, f"alone-{self._replica_name}")
                model.write(path)
                lost = f"This one was cut off from the run in step {version.shared_step}"
                _log.warning("%s", f"{text}. {lost}, and saves to {path}")
            elif model.is_explicit:
                _log.warning("%s", text)
        return Saved(version.step, full_name(path))

    def _exact_step(self, path: Location) -> int:
        """The step of this job's checkpoint at `path`; 0 if it is missing or quantized."""
        found = self._find_header(path)
        if found is None or found.job.number != self._tracker.job.number:
            return 0
        return 0 if found.version.is_quantized else found.version.step

    def _acquire_lease(self, lease: Lease, path: Location, version: ModelVersion) -> bool:
        """Waits for the lease. Returns False if another replica has meanwhile written this version.

        A file of this version that was there before does not count, because the script may have
        changed the weights since.
        """
        before = found = self._find_header(path)

        def is_needless() -> bool:
            nonlocal found
            found = self._find_header(path)
            if found is None or found == before:
                return False
            return self.is_of_run(found) and not version.is_ahead_of(found.version)

        if lease.wait(is_needless):
            lease.keep()
            return True
        # With another version there, `model.write` decides without the lease which one stays.
        return found is None or found.version != version
