"""Handover: how a replica gets what is not mixed: `state`, buffers and frozen parameters.

Small state lies in the replica's blob, which is always ready. Everything else goes by a transfer:
among all replicas after a start and a consensus, and from one replica to one that joins.
"""

from __future__ import annotations

import json
import logging
import secrets
import struct
import threading
from typing import Any

from .._model.weights import Weights
from .._native import library as _library
from .._native.retry import Setback, Tries
from .._native.transfer import InvalidTransfer, Transfer, TransferError, UnfitReplicas
from .packing import STATE, Packed
from .parts import State
from .pretrained import SIGNAL_STEP, TAKEN, Pretrained

_log = logging.getLogger("weightmesh")

_SCORE, _COURSE, _NAMES = ".score", ".course", ".names"  # no tensor has these names


class Handover:
    def __init__(self, options: _library.Options, weights: Weights, state: State) -> None:
        self._options = options
        self._weights = weights
        self._state = state
        self._fetched: dict[str, Any] = {}
        self._for_blob, self._for_donor = Tries(Setback.NO_BLOB), Tries(Setback.NO_DONOR)
        self._served_ticket = 0
        self._has_moving_frozen = False  # such as a teacher that averages its student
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
        values = {**self._weights.unmixed(), STATE: self._state.for_transfer(only_large=True)}
        # Frozen parameters may be most of the model, and usually stay as they are.
        constant = () if self._has_moving_frozen else self._weights.frozen_names
        try:
            packed = Packed(values, may_change=values.keys() - constant)
        except (MemoryError, RuntimeError) as error:  # PyTorch raises the second
            _log.warning("a replica that joins needs a copy of the state, which failed: %r", error)
            return
        options = _library.Options.from_buffer_copy(self._options)
        options.progress = _library.PROGRESS()  # it is for the trainer's thread
        meeting = Transfer(meeting=ticket, replicas=2, guest=own_id, rank=1)
        threading.Thread(None, self._send, "weightmesh", (packed, meeting, options)).start()

    def _send(self, packed: Packed, meeting: Transfer, options: _library.Options) -> None:
        """The thread holds `self`, which keeps the texts of `options` alive."""
        try:
            packed.transfer(meeting, options)
        except TransferError as error:  # the joiner asks again
            self._has_moving_frozen |= isinstance(error, InvalidTransfer)
            _log.info("a replica that joins has not got the state: %s", error)
        except UnfitReplicas as error:
            _log.warning("a replica cannot join: %s", error)

    # --- a replica that joins ---

    def prepare_join(self, blob: bytes) -> bool:
        """Fetches what is not in the blob, for `take`. False: the join must begin again."""
        self._fetched = {}
        told = read_blob(blob)
        if told is None:
            needs_blob = self._weights.has_unmixed or not self._state.is_empty
            return not needs_blob or not self._for_blob.note_failure()
        self._for_blob = Tries(Setback.NO_BLOB)
        if not self._weights.has_unmixed and not told["state"]["large"]:
            return True
        meeting = Transfer(meeting=secrets.randbits(63) | 1, replicas=2, guest=told["id"])
        meeting.patience_ms = self._for_donor.next.patience_ms
        packed = Packed({**self._weights.unmixed(), STATE: {}})
        try:
            self._fetched = packed.transfer(meeting, self._options, self._weights.device_mesh)
        except TransferError as error:
            if self._for_donor.failures:
                _log.warning("waits for the run's state, which comes after a step: %s", error)
            return not self._for_donor.note_failure()
        self._for_donor = Tries(Setback.NO_DONOR)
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
        meeting: int,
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
            rank, course = step + pretrained.taken, {"step": 0, TAKEN: pretrained.taken}
            offered = self._weights.holders.on_first(pretrained.replaced)
        if replicas < 2 or not (self._weights.has_unmixed or step):
            self._weights.take(offered, is_expected=True)
            return course
        values = {**self._weights.unmixed(), **offered}
        if step:
            values[STATE] = self._state.for_transfer() if own_step == step else {}
            values[_COURSE] = course
        received = self._copy(meeting, replicas, rank, values, takes_state=own_step < step)
        state = received.pop(STATE, None)
        record = received.pop(_COURSE, course)
        if record and TAKEN in record:
            # The winner does not offer the weights that the entry has given to all.
            mixed = self._weights.unmixed(with_mixed=True).keys() - self._weights.unmixed().keys()
            won = {name: received.pop(name, offered.get(name)) for name in mixed}
            with self._weights.masters_follow():
                self._weights.take({k: x for k, x in won.items() if x is not None}, True, True)
            step = 0
        self._weights.take(received, may_differ)
        if own_step < step:
            with self._weights.masters_follow():
                self._state.restore(state or {}, is_from_peer=True)
        return record

    def equalize(self, meeting: int, replicas: int, step: int) -> None:
        """After a consensus. The values of the highest step win."""
        if replicas > 1 and self._weights.has_unmixed:
            received = self._copy(meeting, replicas, step, self._weights.unmixed())
            self._weights.take(received, is_expected=True)

    def take_best(self, meeting: int, replicas: int, score: float | None) -> None:
        values = {**self._weights.unmixed(with_mixed=True), _SCORE: [score]}
        received = self._copy(meeting, replicas, _rank(score), values) if replicas > 1 else {}
        (self.best_score,) = received.pop(_SCORE, [score])
        with self._weights.masters_follow():  # the winner may have loaded a checkpoint
            self._weights.take(received, is_expected=True)

    def add_names(self, meeting: int, replicas: int, own: set[str], common: set[str]) -> None:
        """Adds to `common` the names of the replica whose `own` has the most new ones."""
        new = sorted(own - common)
        received = self._copy(meeting, replicas, len(new), {_NAMES: new}) if replicas > 1 else {}
        common.update(received.get(_NAMES, new))

    def _copy(
        self, meeting: int, replicas: int, rank: int, values: Any, takes_state: bool = True
    ) -> dict[str, Any]:
        transfer = Transfer(meeting=meeting, replicas=replicas, rank=rank)
        arguments = transfer, self._options, self._weights.device_mesh, takes_state
        return self._weights.holders.on_first(lambda: Packed(values).transfer(*arguments))


def read_blob(blob: bytes) -> dict[str, Any] | None:
    """None if the bytes are not from this package."""
    try:
        told: dict[str, Any] = json.loads(blob)
        return told if {"id", "step", "state"} <= told.keys() else None
    except (ValueError, AttributeError):
        return None


def _rank(score: float | None) -> int:
    """A whole number that has the order of the scores."""
    if score is None or score != score:
        return 0
    (bits,) = struct.unpack("<Q", struct.pack("<d", score))
    ordered: int = bits ^ (2**64 - 1) if bits >> 63 else bits | 2**63
    return (ordered >> 4) + 1
