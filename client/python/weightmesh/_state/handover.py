"""Handover: how a replica gets what is not mixed: `state`, buffers and frozen parameters.

Small state lies in the replica's blob, which is always ready. Everything else goes by a transfer:
among all replicas after a start and a consensus, and from one replica to one that joins.
"""

from __future__ import annotations

import json
import logging
import struct
from typing import Any

from .._job import Job
from .._model.weights import Weights
from .._native import library as _library
from .._native.retry import RetryReason, Tries
from .._native.transfer import InvalidTransfer, Transfer, TransferError, UnfitReplicas
from .._model_version import VersionTracker
from .packing import STATE, Packed
from .parts import State
from .pretrained import SIGNAL_STEP, TAKEN, Pretrained

_log = logging.getLogger("weightmesh")

# No tensor has these names.
_SCORE, _COURSE, _NAMES, _MASTERS = ".score", ".course", ".names", ".masters"


class Handover:
    """`needs_job`: the replica has files, so as a joiner it must learn the run's job."""

    def __init__(
        self,
        options: _library.Options,
        weights: Weights,
        state: State,
        tracker: VersionTracker,
        needs_job: bool,
    ) -> None:
        self._options = options
        self._tracker, self._needs_job = tracker, needs_job
        self._weights = weights
        self._state = state
        self._fetched: Packed | None = None  # in a join
        self._needs_transfer = False
        self._fetch_error: Exception | None = None
        self.has_set_weights = False  # `start` has replaced those that the entry gave to all
        self._for_blob = Tries(RetryReason.NO_BLOB)
        self._has_moving_frozen = False  # such as a teacher that averages its student
        self.best_score: float | None = None  # the winner's in the last `take_best`

    # --- a replica of the run ---

    def blob(self, record: dict[str, Any], in_step: bool) -> bytes:
        """`record` has at least "id" and "step"."""
        if self._weights.holders.rank > 0:
            return b""
        job = self._tracker.job, self._tracker.is_resumed
        return json.dumps({**record, "job": job, "state": self._state.dump(in_step)}).encode()

    def open_state(self, sends: bool, address: int) -> bool:
        """options.open_state, with the address of the library's Transfer."""
        transfer = Transfer.from_address(address)
        packed = self._snapshot(transfer.asks_for_brief()) if sends else self._begin_fetch()
        if packed is not None:
            parts = packed.parts()
            parts.on_end = self._end_send if sends else self._end_fetch
            transfer.describe(parts)
        return packed is not None

    def _shortens(self) -> bool:
        """Under "auto" all trainers have one release, so a joiner knows stand-ins."""
        return self._options.has_global_model and self._weights.optimizers is not None

    def _snapshot(self, is_brief: bool) -> Packed | None:
        shortener = None
        if self._shortens():
            from .brief import Shortener  # it needs PyTorch

            shortener = Shortener(self._weights.finder(), is_brief)
        # Frozen parameters may be most of the model, and usually stay as they are.
        constant = () if self._has_moving_frozen else self._weights.frozen_names
        try:
            values = {**self._weights.unmixed(), STATE: self._state.for_transfer(shortener)}
            return Packed(values, may_change=values.keys() - constant)
        except (MemoryError, RuntimeError) as error:  # PyTorch raises the second
            _log.warning("a replica that joins needs a copy of the state, which failed: %r", error)
            return None

    def _end_send(self, error: Exception | None) -> None:
        """On the library's thread."""
        self._has_moving_frozen |= isinstance(error, InvalidTransfer)
        if isinstance(error, TransferError):  # the joiner asks again
            _log.info("a replica that joins has not got the state: %s", error)
        elif error is not None:
            _log.warning("a replica cannot join: %s", error)

    # --- a replica that joins ---

    def prepare_join(self, blob: bytes) -> bool:
        """Finds out whether the blob is enough. False: the join must begin again."""
        self._needs_transfer = False
        record = read_blob(blob)
        if record is None:
            needs_blob = self._weights.has_unmixed or not self._state.is_empty or self._needs_job
            return not needs_blob or not self._for_blob.note_failure()
        self._for_blob = Tries(RetryReason.NO_BLOB)
        self._needs_transfer = self._weights.has_unmixed or bool(record["state"]["large"])
        return True

    def _begin_fetch(self) -> Packed | None:
        error, self._fetch_error, self._fetched = self._fetch_error, None, None
        if error is not None and not isinstance(error, (TransferError, UnfitReplicas)):
            raise error  # such as a lack of memory, which another try does not mend
        if self._needs_transfer:
            self._fetched = Packed({**self._weights.unmixed(), STATE: {}})
        return self._fetched

    def _end_fetch(self, error: Exception | None) -> None:
        if error is not None:
            self._fetched, self._fetch_error = None, error

    def _unpack(self, packed: Packed) -> dict[str, Any]:
        weights = self._weights
        values = packed.received(weights.device_mesh)
        if self._shortens():
            from .brief import fill_up, keys_of_weights

            values[_MASTERS] = set(keys_of_weights(values.get(STATE)))
            values[STATE] = fill_up(values.get(STATE), weights.value, weights.device_mesh)
        return values

    def take(self, record: dict[str, Any] | None, step: int, in_step: bool) -> None:
        """The weights of the run have replaced the model's, at `step`."""
        packed, self._fetched = self._fetched or Packed({}), None
        fetched = self._weights.holders.on_first(lambda: self._unpack(packed))
        large = fetched.pop(STATE, None) or {}
        if self._weights.optimizers is not None:
            self._weights.optimizers.masters.of_donor = fetched.pop(_MASTERS, set())
        self._weights.take(fetched)
        if record is not None and "job" in record:
            self._tracker.take_job(Job(*record["job"][0]), record["job"][1])
        if record is not None:
            with self._weights.masters_follow():
                self._state.load(record["state"], large, max(step - record["step"], 0), in_step)
        elif self._weights.has_unmixed or not self._state.is_empty:
            _log.warning(
                "the other replicas sent no state: `state`, buffers and frozen parameters stay as "
                "they are"
            )

    # --- all replicas together; these raise TransferError ---

    def start(
        self,
        transfer_id: int,
        replicas: int,
        own_step: int,
        step: int,
        may_differ: bool,
        course: Any,
        pretrained: Pretrained | None = None,
    ) -> Any:
        """The founders have the weights of `step`. This replica has come with `own_step`, and with
        the record `course`. Returns the record that belongs to the weights."""
        rank, offered = own_step, {}
        if pretrained is not None and step == SIGNAL_STEP:
            offered = self._weights.holders.on_first(pretrained.replaced)
            # Among equal counts, the weights that all have already need not travel.
            rank = step + 2 * pretrained.taken + (not offered)
            course = {"step": 0, TAKEN: pretrained.taken}
        if replicas < 2 or not (self._weights.has_unmixed or step):
            self._weights.take(offered, is_expected=True)
            self.has_set_weights = bool(offered)
            return course
        values = {**self._weights.unmixed(), **offered}
        if step:
            values[STATE] = self._state.for_transfer() if own_step == step else {}
            values[_COURSE] = course
        received = self._copy(transfer_id, replicas, rank, values, takes_state=own_step < step)
        state = received.pop(STATE, None)
        record = received.pop(_COURSE, course)
        if record and TAKEN in record:
            # The winner does not offer the weights that the entry has given to all.
            mixed = self._weights.unmixed(with_mixed=True).keys() - self._weights.unmixed().keys()
            won = {name: received.pop(name, offered.get(name)) for name in mixed}
            with self._weights.masters_follow():
                self._weights.take({k: x for k, x in won.items() if x is not None}, True, True)
            self.has_set_weights = any(each is not None for each in won.values())
            step = 0
        self._weights.take(received, may_differ)
        if own_step < step:
            with self._weights.masters_follow():
                self._state.restore(state or {}, is_from_peer=True)
        return record

    def equalize(self, transfer_id: int, replicas: int, step: int) -> None:
        """After a consensus. The values of the highest step win."""
        if replicas > 1 and self._weights.has_unmixed:
            received = self._copy(transfer_id, replicas, step, self._weights.unmixed())
            self._weights.take(received, is_expected=True)

    def take_best(self, transfer_id: int, replicas: int, score: float | None) -> None:
        values = {**self._weights.unmixed(with_mixed=True), _SCORE: [score]}
        received = self._copy(transfer_id, replicas, _rank(score), values) if replicas > 1 else {}
        (self.best_score,) = received.pop(_SCORE, [score])
        with self._weights.masters_follow():  # the winner may have loaded a checkpoint
            self._weights.take(received, is_expected=True)

    def add_names(self, transfer_id: int, replicas: int, own: set[str], common: set[str]) -> None:
        """Adds to `common` the names of the replica whose `own` has the most new ones."""
        new = sorted(own - common)
        if replicas > 1:
            new = self._copy(transfer_id, replicas, len(new), {_NAMES: new}).get(_NAMES, new)
        common.update(new)

    def broadcast(self, transfer_id: int, replicas: int, rank: int, value: list[Any]) -> Any:
        """Returns the plain `value` of the highest rank. Only rank 0 of a replica calls it."""
        packed = Packed({_NAMES: value})
        transfer = Transfer(meeting=transfer_id, replicas=replicas, rank=rank)
        transfer.run(self._options, packed.parts())
        return packed.received().get(_NAMES, value)

    def _copy(
        self, transfer_id: int, replicas: int, rank: int, values: Any, takes_state: bool = True
    ) -> dict[str, Any]:
        def copy() -> dict[str, Any]:
            transfer = Transfer(meeting=transfer_id, replicas=replicas, rank=rank)
            packed = Packed(values)
            transfer.run(self._options, packed.parts(takes_state))
            return packed.received(self._weights.device_mesh)

        return self._weights.holders.on_first(copy)


def read_blob(blob: bytes) -> dict[str, Any] | None:
    """None if the bytes are not from this package."""
    try:
        record: dict[str, Any] = json.loads(blob)
        return record if {"id", "step", "state"} <= record.keys() else None
    except (ValueError, AttributeError):
        return None


def _rank(score: float | None) -> int:
    """A whole number that has the order of the scores."""
    if score is None or score != score:
        return 0
    (bits,) = struct.unpack("<Q", struct.pack("<d", score))
    ordered: int = bits ^ (2**64 - 1) if bits >> 63 else bits | 2**63
    return (ordered >> 4) + 1
