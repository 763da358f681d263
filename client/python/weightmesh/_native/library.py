"""libweightmesh.so, as include/weightmesh/weightmesh.h declares it."""
from __future__ import annotations

import ctypes
import functools
import os
import pathlib
from ctypes import POINTER, c_char_p, c_double, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any

from .._version import VERSION

PROGRESS = ctypes.CFUNCTYPE(c_int, c_char_p, c_void_p)
PREPARE_JOIN = ctypes.CFUNCTYPE(c_int, c_void_p, c_size_t, c_void_p)
TOUCH = ctypes.CFUNCTYPE(None, c_uint64, c_uint64, c_int, c_void_p)
OPEN_STATE = ctypes.CFUNCTYPE(c_int, c_int, c_void_p, c_void_p)

OK = 0
ALONE = 1
INVALID = 2
REFUSED = 3
DRAINED = 6
NO_CONSENSUS = 7
INTERRUPTED = 8

WEIGHT = 1
STATISTIC = 2
HOST = 1
CUDA = 2

LOCKSTEP = 1
FP32 = 1
MOD8 = 4
MOD4 = 5
WIRES = {FP32: "fp32", 2: "bf16", 3: "int8", MOD8: "mod8", MOD4: "mod4"}
NEVER_REJOIN = 0xFFFFFFFF
SEGMENTS_AUTO = 2**64 - 1
COPY_FIRST = 3
CHOOSE_RATE, CHOOSE_MOMENTUM = 1, 2  # weightmesh_choice
TELL_LOSS, TELL_COLLECTIVE, TELL_FAILURE = 1, 2, 3

ARRIVED = 1
LATE = 2
PEER_REFUSED = 8
MARKS = 6
OUTCOMES_MAX = 16
BLOB_BYTES_MAX = 65536


def fields(*groups: tuple[str, Any]) -> list[tuple[str, Any]]:
    """Each group has the names of consecutive fields, and their type."""
    return [(name, kind) for names, kind in groups for name in names.split()]


class Sized(ctypes.Structure):
    """A struct that begins with its own size. The fields of a subclass follow it."""

    _fields_ = [("struct_size", c_size_t)]

    def __init__(self, **values: Any) -> None:
        super().__init__(ctypes.sizeof(self), **values)


class Tensor(ctypes.Structure):
    """weightmesh_tensor"""

    _fields_ = fields(
        ("name", c_char_p),
        ("shape", POINTER(c_uint64)),
        ("rank", c_size_t),
        ("format kind", c_uint32),
        ("reserved", c_uint64 * 4),
    )


class Matrix(Sized):
    """weightmesh_matrix"""

    _fields_ = fields(("tensor rows columns", c_uint64), ("weights outer", c_void_p), ("share", c_double))


ORTHOGONALIZE = ctypes.CFUNCTYPE(None, POINTER(Matrix), c_void_p)


class Weights(Sized):
    """weightmesh_weights"""

    _fields_ = fields(
        ("data", c_void_p),
        ("count", c_size_t),
        ("stream", c_void_p),
        ("flags", c_uint64),
        ("untrained decay", c_void_p),
        ("orthogonalize", ORTHOGONALIZE),
        ("context", c_void_p),
        ("learning_rate", c_double),
        ("replaced", c_void_p),
    )


class Options(Sized):
    """weightmesh_options"""

    _fields_ = fields(
        ("socket_path run_id replica_name", c_char_p),
        ("seed", c_uint64),
        ("schedule mode wire replicas_min", c_uint32),
        ("alpha", c_double),
        ("round_deadline_ms segments", c_uint64),
        ("segment_bounds", POINTER(c_uint64)),
        ("start_round", c_uint64),
        ("allow_different_init slots mix_threads", c_uint32),
        ("start_timeout_ms", c_uint64),
        ("progress", PROGRESS),
        ("progress_context", c_void_p),
        ("staleness_rounds_max rejoin_timeout_ms replicas_max memory snapshot_memory peers", c_uint32),
        ("start_patience_ms", c_uint64),
        ("counts_steps is_transfer", c_uint32),
        ("start_step guest", c_uint64),
        ("settings", c_char_p),
        ("lineage shared_step", c_uint64),
        ("prepare_join", PREPARE_JOIN),
        ("fragments", c_uint64),
        ("touch", TOUCH),
        ("outside_steps shared_replicas state_parts", c_uint64),
        ("open_state", OPEN_STATE),
        ("bandwidth_mbit", c_double),
        ("requires_daemon global_memory regime", c_uint64),
    )

    has_global_model = False  # a Course sets it


class Streaming(Sized):
    """weightmesh_streaming"""

    _fields_ = fields(
        ("outer_rate outer_momentum", c_double),
        ("peers local_steps chosen replicas momentum_steps orthogonalizes run_steps", c_uint64),
        ("step_seconds", c_double),
        ("is_from_scratch regime", c_uint64),
    )


class Round(Sized):
    """weightmesh_round"""

    _fields_ = fields(
        ("round", c_uint64),
        ("segments published", c_uint32),
        ("pulls", c_uint32 * OUTCOMES_MAX),
        ("difference_squared wait_seconds", c_double),
        ("rejoined reserved", c_uint32),
        ("blob", c_void_p),
        ("blob_bytes", c_size_t),
        ("in_flight", c_uint64),
        ("warning", c_char_p),
        ("mixed", c_void_p),
        ("mixed_count healed", c_uint64),
        ("out_of_reach transfer_seconds orthogonalize_seconds", c_double),
        ("uneven", c_void_p),
    )


class Totals(Sized):
    """weightmesh_totals"""

    _fields_ = fields(
        ("rounds_published rounds_mixed publishes_skipped", c_uint64),
        ("pulls", c_uint64 * OUTCOMES_MAX),
        ("replicas last_round step heard_step", c_uint64),
        ("marks", c_uint64 * MARKS),
        ("id invitation lineage shared_step is_awaited is_apart shared_replicas", c_uint64),
        ("local_steps bits owned_parameters updates late_updates repairs bytes_sent bytes_received", c_uint64),
        ("is_from_scratch dropped_updates regime", c_uint64),
    )


class Joined(Sized):
    """weightmesh_joined"""

    _fields_ = fields(
        ("round replicas", c_uint64),
        ("blob", c_void_p),
        ("blob_bytes", c_size_t),
        ("founder start_id rounds_before", c_uint64),
    )


class Agreement(Sized):
    """weightmesh_agreement"""

    _fields_ = fields(
        ("rounds last_round replicas", c_uint64),
        ("consensus_distance", c_double),
        ("rejoined reserved", c_uint32),
        ("healed joined is_partial", c_uint64),
        ("warning", c_char_p),
        ("is_half step is_unchanged is_early", c_uint64),
    )


class Requests(Sized):
    """weightmesh_requests"""

    _fields_ = fields(("checkpoint stop at_next_save", c_uint64))


_HANDLE = c_void_p
_OTHER = POINTER(Sized)  # a struct of another module
_WEIGHTS = POINTER(Weights)
_ENTER = [POINTER(Options), POINTER(Tensor), _WEIGHTS, POINTER(Joined), POINTER(_HANDLE)]
_ROUND = [_HANDLE, _WEIGHTS, POINTER(Round)]
_FUNCTIONS = {
    "weightmesh_enter": _ENTER,
    "weightmesh_enter_yielding": _ENTER,
    "weightmesh_join": _ENTER,
    "weightmesh_exchange": _ROUND,
    "weightmesh_is_quantized": [_HANDLE, POINTER(c_int)],
    "weightmesh_plan_save": [_OTHER, _OTHER],
    "weightmesh_read_global": [_HANDLE, c_uint64, c_uint64, c_void_p, POINTER(c_int)],
    "weightmesh_step": _ROUND,
    "weightmesh_consensus": [_HANDLE, _WEIGHTS, c_double, c_uint64, POINTER(Agreement)],
    "weightmesh_set_streaming": [_HANDLE, POINTER(Streaming)],
    "weightmesh_course_init": [c_void_p, _OTHER, POINTER(Options)],
    "weightmesh_course_drive": [c_void_p, _OTHER],
    "weightmesh_course_record": [c_void_p, _OTHER],
    "weightmesh_course_streaming": [c_void_p, POINTER(Streaming)],
    "weightmesh_outer_new": [],
    "weightmesh_outer_free": [c_void_p],
    "weightmesh_outer_places": [c_uint64, POINTER(c_uint64)],
    "weightmesh_outer_choose": [c_void_p, POINTER(Streaming), _OTHER, _OTHER],
    "weightmesh_reset_outer": [_HANDLE, _WEIGHTS],
    "weightmesh_serve": [_HANDLE, _WEIGHTS],
    "weightmesh_set_step": [_HANDLE, c_uint64, POINTER(c_uint64)],
    "weightmesh_set_stop": [_HANDLE, c_uint64],
    "weightmesh_set_blob": [_HANDLE, c_char_p, c_size_t],
    "weightmesh_fetch_blob": [_HANDLE, POINTER(c_void_p), POINTER(c_size_t)],
    "weightmesh_report": [_HANDLE, c_char_p, c_double],
    "weightmesh_reported": [_HANDLE, c_char_p, POINTER(c_double), POINTER(c_uint32)],
    "weightmesh_tell": [_HANDLE, c_uint32, c_double],
    "weightmesh_poll_requests": [_HANDLE, POINTER(Requests)],
    "weightmesh_report_checkpoint": [_HANDLE, c_uint64, c_uint64, c_char_p, c_char_p],
    "weightmesh_report_resume_step": [_HANDLE, c_uint64],
    "weightmesh_stats": [_HANDLE, POINTER(Totals)],
    "weightmesh_message": [_HANDLE],
    "weightmesh_leave": [_HANDLE],
    "weightmesh_detach": [_HANDLE],
    "weightmesh_transfer_state": [POINTER(Options), _OTHER, c_char_p, c_size_t],
    "weightmesh_next_try": [c_uint32, c_uint64, c_uint64, c_uint64, _OTHER],
    "weightmesh_choose_start": [c_void_p, c_size_t, c_uint64, _OTHER, c_void_p],
    "weightmesh_count_steps": [_OTHER, _OTHER, POINTER(c_uint64)],
}
# Of the functions that return no status.
_RESULTS = {"weightmesh_message": c_char_p, "weightmesh_outer_new": c_void_p, "weightmesh_outer_places": c_size_t}


@functools.lru_cache(maxsize=None)
def library() -> ctypes.CDLL:
    """Loads the library, once: $WEIGHTMESH_LIBRARY, the one in the wheel, or the system's."""
    in_wheel = pathlib.Path(__file__).parent.with_name("libweightmesh.so")
    usual = str(in_wheel) if in_wheel.exists() else "libweightmesh.so.0"
    return _load(os.environ.get("WEIGHTMESH_LIBRARY") or usual)


def message(handle) -> str:
    """Why the last call on the handle did not return OK, and what to do."""
    return library().weightmesh_message(handle).decode(errors="replace")


def _load(path: str) -> ctypes.CDLL:
    try:
        loaded = ctypes.CDLL(path)
        loaded.weightmesh_version.restype = c_char_p
        version = loaded.weightmesh_version().decode()
    except (OSError, AttributeError) as error:
        raise ImportError(
            f"cannot use {path}: {error}. Install the wheel of weightmesh for this platform, or build "
            "libweightmesh and set WEIGHTMESH_LIBRARY to the path of libweightmesh.so"
        ) from error
    complete = all(hasattr(loaded, name) for name in _FUNCTIONS)
    if not complete or _release(version) < _release(VERSION):
        raise ImportError(
            f"{path} is libweightmesh {version} and older than the Python package ({VERSION}). Install "
            "the library of the same release, or unset WEIGHTMESH_LIBRARY if that names it"
        )
    for name, arguments in _FUNCTIONS.items():
        function = getattr(loaded, name)
        function.argtypes, function.restype = arguments, _RESULTS.get(name, c_int)
    return loaded


def _release(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in version.split("."))
