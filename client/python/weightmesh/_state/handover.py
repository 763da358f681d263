"""Copies between replicas what is never averaged: `state`, buffers and frozen parameters.

A *replica* is one copy of the model in training. The library syncs only trained weights. The
model's other tensors are *unmixed*, and `state` has the optimizers and schedulers. Mesh uses a
Handover to make those equal, too. Small state is in the replica's *blob*, a JSON record of up to 64
KiB that its daemon serves at any time. Everything else goes by a bulk *transfer*
(_native/transfer.py):

- from one running replica to a *joiner*, which enters the run late;
- among all replicas, after the run's start and after a global average (a *consensus*). Each replica
  gives a priority, and all get the values of the highest one, the *winner*.

Within a replica of several processes only the first one transfers, and it passes the result on.

A join goes through these calls. The running replica publishes its `blob`. The joiner reads it in
`prepare_join`, both sides get `open_state` from the library, and the joiner ends with `take`.

`weights` is the model as the library sees it. `weights.unmixed()` returns the unmixed tensors by
name, and weights.take(values) loads such tensors. `weights.holders` are the processes with the same
weights; holders.on_first(f) runs f on the first, and gives its result to all. Within
`masters_follow()`, an optimizer's float32 master weights adopt any new parameter values. A Packed
lays values out for a transfer, and its `received()` returns those that differed.
"""

from __future__ import annotations

import json
import logging
import struct
from typing import Any, NamedTuple

from .._base.job import Job
from .._base.model_version import VersionTracker
from .._model.weights import Weights
from .._native import declarations as c
from .._native.retry import Tries
from .._native.transfer import InvalidTransfer, Transfer, TransferError, UnfitReplicas
from .._values.packing import STATE, Packed
from .parts import State
from .pretrained import SIGNAL_STEP, TAKEN, Pretrained

_log = logging.getLogger("weightmesh")

# Keys for values that travel with the model's tensors. No tensor's name begins with a dot.
_SCORE = ".score"  # in `take_best`
_COURSE = ".course"  # the saved state of the schedule of syncs
_NAMES = ".names"  # the value of `add_names` and `broadcast`
_MASTERS = ".masters"  # the keys under which the sender's optimizer has float32 master weights


class _StartOffer(NamedTuple):
    """What one replica brings to the transfer at a run's start."""

    priority: int
    weights: dict[str, Any]  # its pretrained weights, where the run's have overwritten them
    course: dict[str, Any] | None  # the saved state of its sync schedule


class Handover:
    """Sends and receives the state of one Mesh.

    `tracker` knows the model's version, and to which *job* it belongs: a job is the whole training,
    across restarts. `needs_job` says that the replica has checkpoint files, so as a joiner it must
    learn that job from a blob.
    """

    def __init__(
        self,
        options: c.Options,
        weights: Weights,
        state: State,
        tracker: VersionTracker,
        needs_job: bool,
    ) -> None:
        self._options = options
        self._tracker = tracker
        self._needs_job = needs_job
        self._weights = weights
        self._state = state
        self._fetched: Packed | None = None  # what a join's transfer has received
        self._needs_transfer = False  # the blob is not enough for this join
        self._fetch_error: Exception | None = None  # from `_end_fetch` until the next attempt
        self.has_set_weights = False  # `start` has replaced the weights that the library gave
        self._blob_tries = Tries(c.Setback.NO_BLOB)  # counts the joins that found no blob
        # Frozen parameters have changed during a transfer, as those of an EMA teacher do. From then
        # on they are copied before they are sent.
        self._copies_frozen = False
        self.best_score: float | None = None  # the winner's in the last `take_best`

    # --- As a running replica ---

    def blob(self, record: dict[str, Any], in_step: bool) -> bytes:
        """Builds this replica's blob. `record` has at least the keys "id" and "step".

        `in_step` says that the script has yet to step its schedulers.
        """
        if self._weights.holders.rank > 0:
            return b""
        job = self._tracker.job, self._tracker.is_resumed
        return json.dumps({**record, "job": job, "state": self._state.dump(in_step)}).encode()

    def open_state(self, sends: bool, address: int) -> bool:
        """The library's callback before a join's transfer, on the sender and on the joiner.

        It fills in the weightmesh_transfer at `address`. Returns False to do without a transfer.
        """
        transfer = Transfer.from_address(address)
        # A joiner on a slow link asks for brief state, in which Adam's moments are approximated.
        packed = self._snapshot(transfer.asks_for_brief()) if sends else self._begin_fetch()
        if packed is not None:
            parts = packed.parts()
            parts.on_end = self._end_send if sends else self._end_fetch
            transfer.describe(parts)
        return packed is not None

    def _compresses_state(self) -> bool:
        """Whether to compress the optimizer's state (brief.py): with "auto", for slow links."""
        return self._options.engine == c.GLOBAL_MODEL and self._weights.optimizers is not None

    def _snapshot(self, is_brief: bool) -> Packed | None:
        """Copies the state for a joiner, because training continues during the transfer."""
        shortener = None
        if self._compresses_state():
            from .brief import Shortener  # it needs PyTorch

            shortener = Shortener(self._weights.finder(), is_brief)
        # Frozen parameters may be most of the model, and usually stay as they are, so they are sent
        # without a copy.
        constant = () if self._copies_frozen else self._weights.frozen_names
        try:
            values = {**self._weights.unmixed(), STATE: self._state.for_transfer(shortener)}
            return Packed(values, may_change=values.keys() - constant)
        except (MemoryError, RuntimeError) as error:  # PyTorch raises the second
            _log.warning("a replica that joins needs a copy of the state, which failed: %r", error)
            return None

    def _end_send(self, error: Exception | None) -> None:
        """Called on the library's thread when a transfer to a joiner has ended."""
        if isinstance(error, InvalidTransfer):  # a tensor has changed while it was being sent
            self._copies_frozen = True
        if isinstance(error, TransferError):  # the joiner asks again
            _log.info("a replica that joins has not got the state: %s", error)
        elif error is not None:
            _log.warning("a replica cannot join: %s", error)

    # --- As a joiner ---

    def prepare_join(self, blob: bytes) -> bool:
        """Reads the run's blob to see whether a transfer is needed. False: retry the join."""
        self._needs_transfer = False
        record = read_blob(blob)
        if record is None:
            needs_blob = self._weights.has_unmixed or not self._state.is_empty or self._needs_job
            if not needs_blob:
                return True
            may_retry = self._blob_tries.note_failure()
            return not may_retry  # after the last try the join goes on without a blob
        self._blob_tries = Tries(c.Setback.NO_BLOB)
        # "large" names the objects in `state` that did not fit into the blob.
        self._needs_transfer = self._weights.has_unmixed or bool(record["state"]["large"])
        return True

    def _begin_fetch(self) -> Packed | None:
        """Returns where the transfer puts its values, or None if no transfer is needed."""
        error = self._fetch_error  # of the previous attempt
        self._fetch_error = self._fetched = None
        if error is not None and not isinstance(error, (TransferError, UnfitReplicas)):
            raise error  # such as a lack of memory, which a retry does not fix
        if self._needs_transfer:
            self._fetched = Packed({**self._weights.unmixed(), STATE: {}})
        return self._fetched

    def _end_fetch(self, error: Exception | None) -> None:
        """Called when the joiner's transfer has ended. An error is kept for the next attempt."""
        if error is not None:
            self._fetched, self._fetch_error = None, error

    def _unpack(self, packed: Packed) -> dict[str, Any]:
        """The received values by name, with the compressed tensors of brief.py rebuilt."""
        weights = self._weights
        values = packed.received(weights.device_mesh)
        if self._compresses_state():
            from .brief import fill_up, keys_of_weights

            values[_MASTERS] = set(keys_of_weights(values.get(STATE)))
            values[STATE] = fill_up(values.get(STATE), weights.value, weights.device_mesh)
        return values

    def take(self, record: dict[str, Any] | None, step: int, in_step: bool) -> None:
        """Loads the received state, after the run's weights of `step` have replaced ours.

        `record` is the run's blob. `in_step` says that the script has yet to step its schedulers.
        """
        packed = self._fetched or Packed({})
        self._fetched = None
        fetched = self._weights.holders.on_first(lambda: self._unpack(packed))
        large = fetched.pop(STATE, None) or {}  # the objects that were too large for the blob
        if self._weights.optimizers is not None:
            # Tells the search for master weights where the sender's optimizer keeps them.
            self._weights.optimizers.masters.of_donor = fetched.pop(_MASTERS, set())
        self._weights.take(fetched)
        if record is not None:
            job, is_resumed = record["job"]
            self._tracker.take_job(Job(*job), is_resumed)
        if record is not None:
            steps_since = max(step - record["step"], 0)
            with self._weights.masters_follow():  # float32 masters must not undo the new weights
                self._state.load(record["state"], large, steps_since, in_step)
        elif self._weights.has_unmixed or not self._state.is_empty:
            _log.warning(
                "the other replicas sent no state: `state`, buffers and frozen parameters stay as "
                "they are"
            )

    # --- Collective calls among `replicas` replicas, which raise TransferError. All pass the same
    # `transfer_id`. ---

    def start(
        self,
        transfer_id: int,
        replicas: int,
        own_step: int,
        step: int,
        may_differ: bool,
        course: dict[str, Any] | None,
        pretrained: Pretrained | None = None,
    ) -> dict[str, Any] | None:
        """Equalizes the state of the replicas that start a run. All have the weights of `step`.

        This replica has entered with `own_step`, and with `course`, the saved state of its sync
        schedule. The replica with the highest step wins. Returns the schedule state that belongs to
        the weights. `may_differ` allows frozen parameters to differ between replicas.

        `pretrained` is given if the script has loaded trained weights without saying their step.
        If `step` is then only the pseudo step SIGNAL_STEP, the optimizer with the most steps wins,
        and its weights are sent too.
        """
        if pretrained is not None and step == SIGNAL_STEP:
            offer = self._pretrained_offer(pretrained)
        else:
            offer = _StartOffer(priority=own_step, weights={}, course=course)
        # At step 0 nothing has been trained, so there is no optimizer state or schedule to send.
        has_values_to_exchange = self._weights.has_unmixed or step
        if replicas < 2 or not has_values_to_exchange:
            self._weights.take(offer.weights, is_expected=True)
            self.has_set_weights = bool(offer.weights)
            return offer.course

        values = {**self._weights.unmixed(), **offer.weights}
        if step:
            # Only a replica whose weights have won offers its optimizers' state.
            values[STATE] = self._state.for_transfer() if own_step == step else {}
            values[_COURSE] = offer.course
        is_behind = own_step < step
        received = self._copy(transfer_id, replicas, offer.priority, values, takes_state=is_behind)
        state = received.pop(STATE, None)
        winning_course: dict[str, Any] | None = received.pop(_COURSE, offer.course)

        # `_pretrained_offer` sends its optimizer's step count in place of a schedule.
        has_pretrained_winner = winning_course and TAKEN in winning_course
        if has_pretrained_winner:
            self._take_pretrained(received, offer.weights)
        self._weights.take(received, may_differ)
        # With a pretrained winner the run begins at step 0, and each replica keeps its `state`.
        if is_behind and not has_pretrained_winner:
            with self._weights.masters_follow():
                self._state.restore(state or {}, is_from_peer=True)
        return winning_course

    def _pretrained_offer(self, pretrained: Pretrained) -> _StartOffer:
        """Ranks this replica by `pretrained.taken`, its optimizer's step count."""
        overwritten = self._weights.holders.on_first(pretrained.replaced)
        # Among equal optimizer counts, prefer the weights that all replicas have already.
        tie_breaker = 0 if overwritten else 1
        return _StartOffer(
            priority=SIGNAL_STEP + 2 * pretrained.taken + tie_breaker,
            weights=overwritten,
            course={"step": 0, TAKEN: pretrained.taken},
        )

    def _take_pretrained(self, received: dict[str, Any], offered: dict[str, Any]) -> None:
        """Loads the trained weights of a pretrained winner, and removes them from `received`."""
        # A transfer leaves out the tensors that are equal, so for those our own `offered` ones are
        # the winner's. A tensor that neither has offered has the right values already.
        mixed = self._weights.unmixed(with_mixed=True).keys() - self._weights.unmixed().keys()
        won = {name: received.pop(name, offered.get(name)) for name in mixed}
        won = {name: tensor for name, tensor in won.items() if tensor is not None}
        with self._weights.masters_follow():
            self._weights.take(won, may_differ=True, is_expected=True)
        self.has_set_weights = bool(won)

    def equalize(self, transfer_id: int, replicas: int, step: int) -> None:
        """After a consensus, copies the unaveraged tensors of the replica furthest ahead to all."""
        if replicas > 1 and self._weights.has_unmixed:
            received = self._copy(transfer_id, replicas, step, self._weights.unmixed())
            self._weights.take(received, is_expected=True)

    def take_best(self, transfer_id: int, replicas: int, score: float | None) -> None:
        """Gives all replicas the whole model of the one with the highest score."""
        values = {**self._weights.unmixed(with_mixed=True), _SCORE: [score]}
        received = (
            self._copy(transfer_id, replicas, _priority_of(score), values) if replicas > 1 else {}
        )
        (self.best_score,) = received.pop(_SCORE, [score])
        with self._weights.masters_follow():  # the winner may have loaded a checkpoint
            self._weights.take(received, is_expected=True)

    def add_names(self, transfer_id: int, replicas: int, own: set[str], common: set[str]) -> None:
        """One round of a set union: adds the names of the replica with the most new ones."""
        new = sorted(own - common)
        if replicas > 1:
            new = self._copy(transfer_id, replicas, len(new), {_NAMES: new}).get(_NAMES, new)
        common.update(new)

    def broadcast(self, transfer_id: int, replicas: int, priority: int, value: list[object]) -> Any:
        """Returns the `value` of the replica with the top priority. Only process 0 calls it."""
        packed = Packed({_NAMES: value})
        transfer = Transfer(meeting=transfer_id, replicas=replicas, rank=priority)
        transfer.run(self._options, packed.parts())
        return packed.received().get(_NAMES, value)

    def _copy(
        self,
        transfer_id: int,
        replicas: int,
        priority: int,
        values: dict[str, Any],
        takes_state: bool = True,
    ) -> dict[str, Any]:
        """One transfer. Returns those of the winner's values that may differ from ours."""

        def copy() -> dict[str, Any]:
            transfer = Transfer(meeting=transfer_id, replicas=replicas, rank=priority)
            packed = Packed(values)
            transfer.run(self._options, packed.parts(takes_state))
            return packed.received(self._weights.device_mesh)

        return self._weights.holders.on_first(copy)


def read_blob(blob: bytes) -> dict[str, Any] | None:
    """Parses a blob. Returns None if it is empty, or was not written by this package."""
    try:
        record: dict[str, Any] = json.loads(blob)
        return record if {"id", "step", "state"} <= record.keys() else None
    except (ValueError, AttributeError):
        return None


def _priority_of(score: float | None) -> int:
    """Maps a score to a positive integer with the same order. None and NaN become 0."""
    if score is None or score != score:  # only NaN differs from itself
        return 0
    (bits,) = struct.unpack("<Q", struct.pack("<d", score))
    # The usual trick to sort IEEE floats as integers. The shift keeps it below the library's limit.
    ordered: int = bits ^ (2**64 - 1) if bits >> 63 else bits | 2**63
    return (ordered >> 4) + 1
