"""libweightmesh.so, as include/weightmesh/weightmesh.h declares it."""
from __future__ import annotations

import ctypes
import os
import pathlib

from .._version import VERSION

PROGRESS = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_char_p, ctypes.c_void_p)
PREPARE_JOIN = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)
TOUCH = ctypes.CFUNCTYPE(None, ctypes.c_uint64, ctypes.c_uint64, ctypes.c_int, ctypes.c_void_p)

OK = 0
ALONE = 1
INVALID = 2
REFUSED = 3
START_TIMEOUT = 4
RESOURCES = 5
DRAINED = 6
NO_CONSENSUS = 7
INTERRUPTED = 8
GPU_FAILED = 9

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

ARRIVED = 1
LATE = 2
PEER_REFUSED = 8
MARKS = 6
OUTCOMES_MAX = 16
BLOB_BYTES_MAX = 65536


class Tensor(ctypes.Structure):
    """weightmesh_tensor"""

    _fields_ = [
        ("name", ctypes.c_char_p),
        ("shape", ctypes.POINTER(ctypes.c_uint64)),
        ("rank", ctypes.c_size_t),
        ("format", ctypes.c_uint32),
        ("kind", ctypes.c_uint32),
        ("reserved", ctypes.c_uint64 * 4),
    ]


class Sized(ctypes.Structure):
    """A struct that begins with its own size."""

    def __init__(self, **fields):
        super().__init__(struct_size=ctypes.sizeof(self), **fields)


class Weights(Sized):
    """weightmesh_weights"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("data", ctypes.c_void_p),
        ("count", ctypes.c_size_t),
        ("stream", ctypes.c_void_p),
        ("flags", ctypes.c_uint64),
        ("untrained", ctypes.c_void_p),
    ]


class Options(Sized):
    """weightmesh_options"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("socket_path", ctypes.c_char_p),
        ("run_id", ctypes.c_char_p),
        ("replica_name", ctypes.c_char_p),
        ("seed", ctypes.c_uint64),
        ("schedule", ctypes.c_uint32),
        ("mode", ctypes.c_uint32),
        ("wire", ctypes.c_uint32),
        ("replicas_min", ctypes.c_uint32),
        ("alpha", ctypes.c_double),
        ("round_deadline_ms", ctypes.c_uint64),
        ("segments", ctypes.c_uint64),
        ("segment_bounds", ctypes.POINTER(ctypes.c_uint64)),
        ("start_round", ctypes.c_uint64),
        ("allow_different_init", ctypes.c_uint32),
        ("slots", ctypes.c_uint32),
        ("mix_threads", ctypes.c_uint32),
        ("start_timeout_ms", ctypes.c_uint64),
        ("progress", PROGRESS),
        ("progress_context", ctypes.c_void_p),
        ("staleness_rounds_max", ctypes.c_uint32),
        ("rejoin_timeout_ms", ctypes.c_uint32),
        ("replicas_max", ctypes.c_uint32),
        ("memory", ctypes.c_uint32),
        ("snapshot_memory", ctypes.c_uint32),
        ("peers", ctypes.c_uint32),
        ("start_patience_ms", ctypes.c_uint64),
        ("counts_steps", ctypes.c_uint32),
        ("is_transfer", ctypes.c_uint32),
        ("start_step", ctypes.c_uint64),
        ("guest", ctypes.c_uint64),
        ("settings", ctypes.c_char_p),
        ("lineage", ctypes.c_uint64),
        ("shared_step", ctypes.c_uint64),
        ("prepare_join", PREPARE_JOIN),
        ("fragments", ctypes.c_uint64),
        ("touch", TOUCH),
    ]


class Streaming(Sized):
    """weightmesh_streaming"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("outer_rate", ctypes.c_double),
        ("outer_momentum", ctypes.c_double),
        ("peers", ctypes.c_uint64),
        ("local_steps", ctypes.c_uint64),
        ("chosen", ctypes.c_uint64),
    ]


class Round(Sized):
    """weightmesh_round"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("round", ctypes.c_uint64),
        ("segments", ctypes.c_uint32),
        ("published", ctypes.c_uint32),
        ("pulls", ctypes.c_uint32 * OUTCOMES_MAX),
        ("difference_squared", ctypes.c_double),
        ("wait_seconds", ctypes.c_double),
        ("rejoined", ctypes.c_uint32),
        ("reserved", ctypes.c_uint32),
        ("blob", ctypes.c_void_p),
        ("blob_bytes", ctypes.c_size_t),
        ("in_flight", ctypes.c_uint64),
        ("warning", ctypes.c_char_p),
        ("mixed", ctypes.c_void_p),
        ("mixed_count", ctypes.c_uint64),
        ("healed", ctypes.c_uint64),
        ("out_of_reach", ctypes.c_double),
        ("transfer_seconds", ctypes.c_double),
    ]


class Totals(Sized):
    """weightmesh_totals"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("rounds_published", ctypes.c_uint64),
        ("rounds_mixed", ctypes.c_uint64),
        ("publishes_skipped", ctypes.c_uint64),
        ("pulls", ctypes.c_uint64 * OUTCOMES_MAX),
        ("replicas", ctypes.c_uint64),
        ("last_round", ctypes.c_uint64),
        ("step", ctypes.c_uint64),
        ("heard_step", ctypes.c_uint64),
        ("marks", ctypes.c_uint64 * MARKS),
        ("id", ctypes.c_uint64),
        ("invitation", ctypes.c_uint64),
        ("lineage", ctypes.c_uint64),
        ("shared_step", ctypes.c_uint64),
        ("is_awaited", ctypes.c_uint64),
    ]


class Joined(Sized):
    """weightmesh_joined"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("round", ctypes.c_uint64),
        ("replicas", ctypes.c_uint64),
        ("blob", ctypes.c_void_p),
        ("blob_bytes", ctypes.c_size_t),
        ("founder", ctypes.c_uint64),
        ("start_id", ctypes.c_uint64),
        ("rounds_before", ctypes.c_uint64),
    ]


class Agreement(Sized):
    """weightmesh_agreement"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("rounds", ctypes.c_uint64),
        ("last_round", ctypes.c_uint64),
        ("replicas", ctypes.c_uint64),
        ("consensus_distance", ctypes.c_double),
        ("rejoined", ctypes.c_uint32),
        ("reserved", ctypes.c_uint32),
        ("healed", ctypes.c_uint64),
        ("joined", ctypes.c_uint64),
    ]


_HANDLE = ctypes.c_void_p
_WEIGHTS = ctypes.POINTER(Weights)
_ENTER = [
    ctypes.POINTER(Options),
    ctypes.POINTER(Tensor),
    _WEIGHTS,
    ctypes.POINTER(Joined),
    ctypes.POINTER(_HANDLE),
]
_ROUND = [_HANDLE, _WEIGHTS, ctypes.POINTER(Round)]
_FUNCTIONS = {
    "weightmesh_attach": [*_ENTER[:3], _ENTER[4]],
    "weightmesh_enter": _ENTER,
    "weightmesh_join": _ENTER,
    "weightmesh_exchange": _ROUND,
    "weightmesh_step": _ROUND,
    "weightmesh_mix": _ROUND,
    "weightmesh_consensus": [
        _HANDLE,
        _WEIGHTS,
        ctypes.c_double,
        ctypes.c_uint64,
        ctypes.POINTER(Agreement),
    ],
    "weightmesh_set_streaming": [_HANDLE, ctypes.POINTER(Streaming)],
    "weightmesh_course_init": [ctypes.c_void_p, ctypes.c_void_p, ctypes.POINTER(Options)],
    "weightmesh_course_record": [ctypes.c_void_p, ctypes.c_void_p],
    "weightmesh_course_streaming": [ctypes.c_void_p, ctypes.POINTER(Streaming)],
    "weightmesh_outer_new": [],
    "weightmesh_outer_free": [ctypes.c_void_p],
    "weightmesh_outer_places": [ctypes.c_uint64, ctypes.POINTER(ctypes.c_uint64)],
    "weightmesh_outer_choose": [_HANDLE, ctypes.POINTER(Streaming), ctypes.c_void_p, ctypes.c_void_p],
    "weightmesh_reset_outer": [_HANDLE, _WEIGHTS],
    "weightmesh_serve": [_HANDLE, _WEIGHTS],
    "weightmesh_set_step": [_HANDLE, ctypes.c_uint64, ctypes.POINTER(ctypes.c_uint64)],
    "weightmesh_set_blob": [_HANDLE, ctypes.c_char_p, ctypes.c_size_t],
    "weightmesh_fetch_blob": [_HANDLE, ctypes.POINTER(ctypes.c_void_p), ctypes.POINTER(ctypes.c_size_t)],
    "weightmesh_report": [_HANDLE, ctypes.c_char_p, ctypes.c_double],
    "weightmesh_stats": [_HANDLE, ctypes.POINTER(Totals)],
    "weightmesh_leave": [_HANDLE],
    "weightmesh_detach": [_HANDLE],
    "weightmesh_transfer_state": None,  # their modules pass typed arguments
    "weightmesh_next_try": None,
}

_library = None


def library() -> ctypes.CDLL:
    """Loads the library, once: $WEIGHTMESH_LIBRARY, the one in the wheel, or the system's."""
    global _library
    if _library is None:
        _library = _load(_find())
    return _library


def message(handle) -> str:
    """Why the last call on the handle did not return OK, and what to do."""
    return library().weightmesh_message(handle).decode(errors="replace")


def _find() -> str:
    path = os.environ.get("WEIGHTMESH_LIBRARY")
    if path:
        return path
    in_wheel = pathlib.Path(__file__).parent.with_name("libweightmesh.so")
    return str(in_wheel) if in_wheel.exists() else "libweightmesh.so.0"


def _load(path: str) -> ctypes.CDLL:
    try:
        loaded = ctypes.CDLL(path)
        loaded.weightmesh_version.restype = ctypes.c_char_p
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
        getattr(loaded, name).argtypes = arguments
    loaded.weightmesh_message.argtypes = [_HANDLE]
    loaded.weightmesh_message.restype = ctypes.c_char_p
    return loaded


def _release(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in version.split("."))
