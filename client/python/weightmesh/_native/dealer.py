"""Binds src/api/dealer_functions.cc, which decides what each machine of a `--ddp` job trains on.

src/dealing/dealer.h explains the terms. A micro-batch has the number
(epoch * epoch_batches + index) * world size + rank, for the rank that would read it under torchrun.
"""

from __future__ import annotations

import array
import ctypes
import functools
import weakref
from ctypes import POINTER, c_bool, c_char_p, c_double, c_size_t, c_uint64, c_void_p
from typing import Any, NamedTuple
from collections.abc import Iterable, Sequence

from .library import library


class JobShape(NamedTuple):
    """What the script fixes, and is equal on all machines."""

    passes: int  # of gradient accumulation in one step
    epoch_batches: int  # of one rank
    steps: int  # of the whole training; 0: unknown
    ranks: Sequence[int]  # of each machine

    @property
    def epoch_steps(self) -> int:
        return -(-self.epoch_batches // self.passes)


class Share(NamedTuple):
    """One machine's work in one step."""

    hand: list[int]  # pass p of local rank r has the index p * ranks + r
    weight: float  # its passes, divided by the mean of all present ranks
    is_plain: bool  # each rank of the job has its own batches, as under torchrun


class _Given(ctypes.Structure):
    _fields_ = (("data", c_char_p), ("size", c_size_t))


class _Returned(ctypes.Structure):
    _fields_ = (("data", c_void_p), ("size", c_size_t))


# The result and the arguments of each function, whose name begins with weightmesh_dealer_.
_FUNCTIONS: dict[str, tuple[Any, list[Any]]] = {
    "found": (c_void_p, [_Given, c_uint64, c_uint64, _Given, _Given]),
    "join": (c_void_p, [_Given, c_uint64, c_uint64, _Given]),
    "free": (None, [c_void_p]),
    "state": (_Returned, [c_void_p]),
    "share": (
        _Returned,
        [c_void_p, c_uint64, c_bool, c_uint64, POINTER(c_double), POINTER(c_bool)],
    ),
    "on_average": (None, [c_void_p]),
    "look": (c_bool, [c_void_p, _Given]),
    "report": (_Returned, [c_void_p]),
    "apply": (c_bool, [c_void_p, _Given]),
    "ledger": (_Returned, [c_void_p, c_uint64]),
    "counts": (_Returned, [c_void_p]),
}


@functools.cache
def _function(name: str) -> Any:
    function = getattr(library(), f"weightmesh_dealer_{name}")
    function.restype, function.argtypes = _FUNCTIONS[name]
    return function


def _call(name: str, *arguments: object) -> Any:
    result = _function(name)(*(_Given(x, len(x)) if isinstance(x, bytes) else x for x in arguments))
    return ctypes.string_at(result.data, result.size) if isinstance(result, _Returned) else result


def _pack(numbers: Iterable[int]) -> bytes:
    return array.array("Q", numbers).tobytes()


def _unpack(data: bytes) -> list[int]:
    return array.array("Q", data).tolist()


class Dealer:
    """One rank's copy of the deal. `found` or `join` makes it."""

    def __init__(self, shape: JobShape, name: str, *arguments: object) -> None:
        self.shape = shape
        self._handle = _call(name, _pack([*shape[:3], *shape.ranks]), *arguments)
        if not self._handle:
            raise RuntimeError("the deal of the other machines does not fit this one")
        weakref.finalize(self, _call, "free", self._handle).atexit = False

    @classmethod
    def found(
        cls, shape: JobShape, node_rank: int, step: int, members: Iterable[int], ledger: list[int]
    ) -> Dealer:
        """Begins with the node ranks `members`. `ledger` is empty, or that of a checkpoint."""
        return cls(shape, "found", node_rank, step, _pack(members), _pack(ledger))

    @classmethod
    def join(cls, shape: JobShape, node_rank: int, step: int, state: bytes) -> Dealer:
        """For a late machine, from another one's `state`."""
        return cls(shape, "join", node_rank, step, state)

    def state(self) -> bytes:
        return bytes(_call("state", self._handle))

    def share(self, step: int, takes: bool, busy_seconds: float = 0) -> Share:
        """If the script `takes` it, no vote changes it any more, and its speed is measured."""
        weight, is_plain, busy_us = c_double(), c_bool(), int(1e6 * busy_seconds)
        hand = _unpack(_call("share", self._handle, step, takes, busy_us, weight, is_plain))
        return Share(hand, weight.value, is_plain.value)

    def on_average(self) -> None:
        """An average has put all steps that this machine has taken into the shared model."""
        _call("on_average", self._handle)

    def look(self, machines: bytes) -> bool:
        """Takes in what the daemon knows of the machines. Returns whether a vote is due."""
        return bool(_call("look", self._handle, machines))

    def report(self) -> bytes:
        """This rank's part of a vote."""
        return bytes(_call("report", self._handle))

    def apply(self, reports: bytes) -> bool:
        """Takes the joined reports of a vote. Returns False if this rank has missed one."""
        return bool(_call("apply", self._handle, reports))

    def ledger(self, step: int) -> list[int]:
        """What a checkpoint of that step must keep, so that no batch goes unread."""
        return _unpack(_call("ledger", self._handle, step))

    def counts(self) -> list[int]:
        """The job's batches that have been read, read twice, and not read yet."""
        return _unpack(_call("counts", self._handle))
