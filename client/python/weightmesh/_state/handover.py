"""Handover: how a replica gets what is not mixed: `state`, buffers and frozen parameters.

Small state lies in the replica's blob, which is always ready. Everything else goes by a Transfer:
among all replicas after a start and a consensus, and from one replica to one that joins.
"""

from __future__ import annotations

import json
import logging
import secrets
import struct
import threading
from time import monotonic
from typing import Any

from .._native import library as _library
from .packing import Packed
from .parts import State
from .transfer import STATE, Transfer, TransferError
from .._model.weights import Weights

_log = logging.getLogger("weightmesh")

# A joiner waits this long for a replica's next step, and twice as long each further time.
_GUEST_SECONDS_MIN = 4.0
_GUEST_SECONDS_MAX = 120.0
# It waits this long for any replica's blob. Trainers in other languages may have none.
_BLOB_SECONDS = 10.0
# Replicas wait this long for each other, and as long again for each GB that they must checksum.
_ALL_SECONDS = 15.0
_SCORE, _COURSE = ".score", ".course"  # no tensor has these names


class Handover:
    def __init__(self, options: _library.Options, weights: Weights, state: State) -> None:
        self._options = options
        self._weights = weights
        self._state = state
        self._fetched: dict[str, Any] = {}
        self._guest_seconds = _GUEST_SECONDS_MIN
        self._lacks_blob_since: float | None = None
        self._served_ticket = 0
        self.best_score: float | None = None  # the winner's in the last `take_best`

    # --- a replica of the run ---

    def blob(self, told: dict[str, Any], in_step: bool) -> bytes:
        """`told` has at least "id" and "step"."""
        if self._weights.holders.rank > 0:
            return b""
        return json.dumps({**told, "state": self._state.dump(in_step)}).encode()

    def serve(self, ticket: int, own_id: int) -> None:
        """A joiner invites this replica. Takes a snapshot, and sends it while training goes on."""
        if ticket in (0, self._served_ticket) or self._weights.holders.rank > 0:
            return
        self._served_ticket = ticket
        values = self._pack(self._weights.unmixed(), is_snapshot=True)
        values[STATE] = Packed(self._state.for_transfer(only_large=True), is_snapshot=True)
        transfer = Transfer(
            self._options, f"{ticket:x}", 2, 1, _patience(values), ticket, own_id, False
        )
        threading.Thread(target=_send, args=(transfer, values), name="weightmesh").start()

    # --- a replica that joins ---

    def prepare_join(self, blob: bytes) -> bool:
        """Fetches what is not in the blob, for `take`. False: the join must begin again."""
        self._fetched = {}
        told = read_blob(blob)
        if told is None:
            self._lacks_blob_since = self._lacks_blob_since or monotonic()
            needs_blob = self._weights.has_unmixed or not self._state.is_empty
            return not needs_blob or monotonic() > self._lacks_blob_since + _BLOB_SECONDS
        self._lacks_blob_since = None
        if not self._weights.has_unmixed and not told["state"]["large"]:
            return True
        values = self._pack(self._weights.unmixed(), is_snapshot=False)
        values[STATE] = Packed({}, is_snapshot=False)
        ticket = secrets.randbits(63) | 1
        transfer = Transfer(
            self._options, f"{ticket:x}", 2, 0, self._guest_seconds, ticket, told["id"]
        )
        try:
            self._fetched = transfer.run(values, self._weights.device_mesh)
        except TransferError as error:
            self._guest_seconds = min(2 * self._guest_seconds, _GUEST_SECONDS_MAX)
            if self._guest_seconds > 2 * _GUEST_SECONDS_MIN:
                _log.warning("waits for the run's state, which comes after a step: %s", error)
            return False
        self._guest_seconds = _GUEST_SECONDS_MIN
        return True

    def take(self, told: dict[str, Any] | None, step: int, in_step: bool) -> None:
        """The weights of the run have replaced the model's, at `step`."""
        fetched, self._fetched = self._weights.holders.on_first(lambda: self._fetched), {}
        large = fetched.pop(STATE, None) or {}
        self._weights.take(fetched)
        if told is not None:
            with self._weights.masters_follow():
                self._state.load(told["state"], large, max(step - told["step"], 0), in_step)
        elif self._weights.has_unmixed or not self._state.is_empty:
            _log.warning(
                "the other replicas sent no state: `state`, buffers and frozen parameters stay as "
                "they are"
            )

    # --- all replicas together; these raise TransferError ---

    def start(
        self,
        name: str,
        replicas: int,
        own_step: int,
        step: int,
        may_differ: bool,
        course: dict[str, Any] | None = None,
    ) -> dict[str, Any] | None:
        """The founders have the weights of `step`. This replica has come with `own_step`, and with
        the record `course`. Returns the record that belongs to the weights."""
        if replicas < 2 or not (self._weights.has_unmixed or step):
            return course
        values = self._weights.unmixed()
        if step:
            values[STATE] = self._state.for_transfer() if own_step == step else {}
            values[_COURSE] = course
        received = self._copy(name, replicas, own_step, values, takes_state=own_step < step)
        state, course = received.pop(STATE, None), received.pop(_COURSE, course)
        self._weights.take(received, may_differ)
        if own_step < step:
            with self._weights.masters_follow():
                self._state.restore(state or {}, is_from_peer=True)
        return course

    def equalize(self, name: str, replicas: int) -> None:
        """After a consensus."""
        if replicas > 1 and self._weights.has_unmixed:
            received = self._copy(name, replicas, 0, self._weights.unmixed())
            self._weights.take(received, is_expected=True)

    def take_best(self, name: str, replicas: int, score: float | None) -> None:
        values = {**self._weights.unmixed(with_mixed=True), _SCORE: [score]}
        received = self._copy(name, replicas, _rank(score), values) if replicas > 1 else {}
        (self.best_score,) = received.pop(_SCORE, [score])
        with self._weights.masters_follow():  # the winner may have loaded a checkpoint
            self._weights.take(received, is_expected=True)

    def _copy(
        self, name: str, replicas: int, rank: int, values: dict[str, Any], takes_state: bool = True
    ) -> dict[str, Any]:
        def run() -> dict[str, Any]:
            packed = self._pack(values, is_snapshot=False)
            transfer = Transfer(self._options, name, replicas, rank, _patience(packed))
            return transfer.run(packed, self._weights.device_mesh, takes_state)

        received: dict[str, Any] = self._weights.holders.on_first(run)
        return received

    def _pack(self, values: dict[str, Any], is_snapshot: bool) -> dict[str, Packed]:
        # Frozen parameters may be most of the model, and stay as they are.
        frozen = self._weights.frozen_names
        return {k: Packed(value, is_snapshot and k not in frozen) for k, value in values.items()}


def read_blob(blob: bytes) -> dict[str, Any] | None:
    """None if the bytes are not from this package."""
    try:
        told: dict[str, Any] = json.loads(blob)
        return told if {"id", "step", "state"} <= told.keys() else None
    except (ValueError, AttributeError):
        return None


def _patience(values: dict[str, Packed]) -> float:
    return _ALL_SECONDS * (1 + sum(value.size for value in values.values()) / 1e9)


def _send(transfer: Transfer, values: dict[str, Packed]) -> None:
    try:
        transfer.run(values)
    except TransferError as error:  # the joiner asks again
        _log.info("a replica that joins has not got the state: %s", error)


def _rank(score: float | None) -> int:
    """A whole number that has the order of the scores."""
    if score is None or score != score:
        return 0
    (bits,) = struct.unpack("<Q", struct.pack("<d", score))
    ordered: int = bits ^ (2**64 - 1) if bits >> 63 else bits | 2**63
    return (ordered >> 4) + 1
