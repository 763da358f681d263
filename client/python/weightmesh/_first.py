"""Equal initial weights without a common seed: those of the first replica win, as in PyTorch's DDP."""
from __future__ import annotations

import ctypes
import time

from . import _library
from ._library import library

# Any finite distance will do: equal weights are at distance 0 after the first value has arrived.
_EPSILON = 1e30
# A replica that joins at this very moment does not take part, and the others would wait for it.
_ATTEMPT_MS = 10_000


def take_first_weights(call, handle, weights, founder: int, seconds: float) -> tuple[int, int, bool]:
    """Gives all replicas that found a run the weights of founder 1. All of them call it.

    Every other founder fills its weights with NaN, which the consensus replaces by the values of
    replicas that have them. Returns the status of the last call, the last round, and whether an attempt
    has failed. If the status is not OK, the replica has its own weights again. Raises RuntimeError if no
    weights arrived within `seconds`.
    """
    loaded = weights.all()
    own = [_copy(value) for value in loaded]
    if founder > 1:
        for value in loaded:
            value[...] = float("nan")
    is_done = has_failed = False
    deadline = time.monotonic() + seconds
    try:
        while True:
            agreement = _library.Agreement()
            status = call(
                library().weightmesh_consensus,
                handle,
                weights.loaded,
                _EPSILON,
                _ATTEMPT_MS,
                ctypes.byref(agreement),
            )
            has_failed |= status == _library.NO_CONSENSUS
            if status == _library.NO_CONSENSUS and all(map(_is_finite, loaded)):
                status = _library.OK
            is_done = status == _library.OK
            if status != _library.NO_CONSENSUS:
                return status, agreement.last_round, has_failed
            if time.monotonic() > deadline:
                raise RuntimeError(
                    "the initial weights of the first replica did not arrive: they hold NaN, or it "
                    "has died. Start the replicas again"
                )
    finally:
        if not is_done:
            for value, kept in zip(loaded, own):
                value[...] = kept


def _copy(value):
    return value.clone() if hasattr(value, "clone") else value.copy()


def _is_finite(value) -> bool:
    return bool((value * 0 == 0).all())
