"""Loads libweightmesh.so, and declares its constants, structs and functions for ctypes.

That C library connects a training process to the local daemon, and mixes other machines' weights
into the model. Everything here must match the headers in include/weightmesh, which document each
field. A struct's docstring is exactly its C name, by which a test compares the two.

A *replica* is one copy of the model in a training *run*. In a *round* it publishes its weights, and
*pulls* those of its peers, one *segment* at a time. A *consensus* is a global average. The *blob*
is a small record that a replica leaves for those that join later.
"""

from __future__ import annotations

import ctypes
import functools
import os
import pathlib
from ctypes import POINTER, c_char_p, c_double, c_int, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any

from .._base.version import VERSION

# The callbacks in Options.
PROGRESS = ctypes.CFUNCTYPE(c_int, c_char_p, c_void_p)  # once a second during a wait
PREPARE_JOIN = ctypes.CFUNCTYPE(c_int, c_void_p, c_size_t, c_void_p)  # with the run's blob
TOUCH = ctypes.CFUNCTYPE(None, c_uint64, c_uint64, c_int, c_void_p)  # before weights are accessed
OPEN_STATE = ctypes.CFUNCTYPE(c_int, c_int, c_void_p, c_void_p)  # before a join copies state

# weightmesh_status: the result of a call.
OK = 0
ALONE = 1  # there is no daemon; the weights are unchanged, and training can go on
INVALID = 2  # the arguments or the order of calls are wrong
REFUSED = 3  # the daemon does not accept this replica
DRAINED = 6  # the daemon is shutting down, and the replica has left the run
NO_CONSENSUS = 7  # the replicas did not all agree in time
INTERRUPTED = 8  # the PROGRESS callback has ended the wait

# weightmesh_kind: how a tensor is mixed.
WEIGHT = 1
STATISTIC = 2  # a running statistic, as of batch normalization

# weightmesh_memory: where values are stored.
HOST = 1
CUDA = 2

# weightmesh_format: the number format on the network, the *wire*.
FP32 = 1
MOD8 = 4  # only the low 8 or 4 bits of each weight, which the reader completes from its own
MOD4 = 5
WIRES = {FP32: "fp32", 2: "bf16", 3: "int8", MOD8: "mod8", MOD4: "mod4"}

# Special values of fields in Options.
LOCKSTEP = 1  # mode: each call waits for its round
NEVER_REJOIN = 0xFFFFFFFF  # rejoin_timeout_ms: a replica that has lost its run stays alone
SEGMENTS_AUTO = 2**64 - 1  # segments: as many as suit the model's size
COPY_FIRST = 3  # allow_different_init: all begin with the weights of one replica

CHOOSE_RATE, CHOOSE_MOMENTUM = 1, 2  # weightmesh_choice, for Streaming.chosen
TELL_LOSS, TELL_COLLECTIVE, TELL_FAILURE = 1, 2, 3  # facts for operators, for weightmesh_tell

# weightmesh_outcome: how a pull has ended. These are indices into Round.pulls.
ARRIVED = 1
LATE = 2
PEER_REFUSED = 8
OUTCOMES_MAX = 16  # the length of that array

MARKS = 6  # so many numbers travel with the weights; each replica keeps their maxima
BLOB_BYTES_MAX = 65536


def fields(*groups: tuple[str, Any]) -> list[tuple[str, Any]]:
    """A struct's `_fields_`. Each group has the names of consecutive fields, and their type."""
    return [(name, kind) for names, kind in groups for name in names.split()]


class Sized(ctypes.Structure):
    """A struct that begins with its own size, so that it can grow in later releases.

    The fields of a subclass follow that size.
    """

    _fields_ = [("struct_size", c_size_t)]

    def __init__(self, **values: Any) -> None:
        super().__init__(ctypes.sizeof(self), **values)


# Describes one tensor of the model when a replica enters its run.
class Tensor(ctypes.Structure):
    """weightmesh_tensor"""

    _fields_ = fields(
        ("name", c_char_p),
        ("shape", POINTER(c_uint64)),
        ("rank", c_size_t),
        ("format kind", c_uint32),
        ("reserved", c_uint64 * 4),
    )


# The present addresses of the model's tensors, for each call that uses them.
class Weights(Sized):
    """weightmesh_weights"""

    _fields_ = fields(
        ("data", c_void_p),
        ("count", c_size_t),
        ("stream", c_void_p),
        ("flags", c_uint64),
        ("untrained decay", c_void_p),
        ("learning_rate", c_double),
        ("replaced", c_void_p),
        ("samples", c_double),
    )


# All settings of a replica.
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
        ("staleness_rounds_max rejoin_timeout_ms replicas_max", c_uint32),
        ("memory snapshot_memory peers", c_uint32),
        ("start_patience_ms", c_uint64),
        ("counts_steps is_transfer", c_uint32),
        ("start_step", c_uint64),
        ("settings", c_char_p),
        ("lineage shared_step", c_uint64),
        ("prepare_join", PREPARE_JOIN),
        ("fragments", c_uint64),
        ("touch", TOUCH),
        ("outside_steps shared_replicas state_parts", c_uint64),
        ("open_state", OPEN_STATE),
        ("bandwidth_mbit", c_double),
        ("requires_daemon global_memory regime needs_all_updates", c_uint64),
    )

    # Not a C field. Course sets it for local_steps="auto", where the run keeps one global model.
    has_global_model = False


# The settings of the outer optimizer, which works on the averages of local steps.
class Streaming(Sized):
    """weightmesh_streaming"""

    _fields_ = fields(
        ("outer_rate outer_momentum", c_double),
        ("peers local_steps chosen run_steps", c_uint64),
        ("step_seconds", c_double),
        ("is_from_scratch regime", c_uint64),
    )


# The result of one round.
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


# Counters since the replica has entered, and its present state.
class Totals(Sized):
    """weightmesh_totals"""

    _fields_ = fields(
        ("rounds_published rounds_mixed publishes_skipped", c_uint64),
        ("pulls", c_uint64 * OUTCOMES_MAX),
        ("replicas last_round step heard_step", c_uint64),
        ("marks", c_uint64 * MARKS),
        ("id invitation lineage shared_step is_awaited is_apart shared_replicas", c_uint64),
        ("local_steps bits owned_parameters updates late_updates repairs", c_uint64),
        ("bytes_sent bytes_received", c_uint64),
        ("is_from_scratch dropped_updates regime unsynced_steps", c_uint64),
    )


# The result of entering a run.
class Joined(Sized):
    """weightmesh_joined"""

    _fields_ = fields(
        ("round replicas", c_uint64),
        ("blob", c_void_p),
        ("blob_bytes", c_size_t),
        ("start_id rounds_before", c_uint64),
    )


# The result of a consensus.
class Agreement(Sized):
    """weightmesh_agreement"""

    _fields_ = fields(
        ("rounds last_round replicas", c_uint64),
        ("consensus_distance", c_double),
        ("rejoined reserved", c_uint32),
        ("healed joined is_partial", c_uint64),
        ("warning", c_char_p),
        ("is_half step is_unchanged is_early lacks_training", c_uint64),
    )


# What an operator has asked for, as with `weightmesh stop`.
class Requests(Sized):
    """weightmesh_requests"""

    _fields_ = fields(("checkpoint stop at_next_save", c_uint64))


_HANDLE = c_void_p
_OTHER = POINTER(Sized)  # a struct that another module of this folder declares
_WEIGHTS = POINTER(Weights)
_ENTER = [POINTER(Options), POINTER(Tensor), _WEIGHTS, POINTER(Joined), POINTER(_HANDLE)]
_ROUND = [_HANDLE, _WEIGHTS, POINTER(Round)]
# The argument types of each function.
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
    "weightmesh_make_ports_private": [],
    "weightmesh_dealer_free": [c_void_p],  # dealer.py declares its other functions
    "weightmesh_count_steps": [_OTHER, _OTHER, POINTER(c_uint64)],
}
# The result types of the functions that return no weightmesh_status.
_RESULTS = {
    "weightmesh_message": c_char_p,
    "weightmesh_outer_new": c_void_p,
    "weightmesh_outer_places": c_size_t,
}


def library_path() -> str:
    """$WEIGHTMESH_LIBRARY, the library in the wheel, or the name of the system's."""
    in_wheel = pathlib.Path(__file__).parent.with_name("libweightmesh.so")
    usual = str(in_wheel) if in_wheel.exists() else "libweightmesh.so.1"
    return os.environ.get("WEIGHTMESH_LIBRARY") or usual


@functools.lru_cache(maxsize=None)
def library() -> ctypes.CDLL:
    """Loads the library, once."""
    return _load(library_path())


def message(handle: c_void_p | None) -> str:
    """Why the last call on the handle did not return OK, and what to do."""
    return library().weightmesh_message(handle).decode(errors="replace")


def c_text(what: str, text: str) -> bytes:
    """Encodes a name. Raises ValueError for a NUL, at which C would silently end the name."""
    if "\0" in text:
        raise ValueError(f"{what} is {text!r:.200}, which has a NUL character; remove it")
    return text.encode()


def _load(path: str) -> ctypes.CDLL:
    """Loads the library, and declares its functions. Raises ImportError if it is missing or old."""
    try:
        loaded = ctypes.CDLL(path)
        loaded.weightmesh_version.restype = c_char_p
        version = loaded.weightmesh_version().decode()
    except (OSError, AttributeError) as error:
        raise ImportError(
            f"cannot use {path}: {error}. Install the wheel of weightmesh for this platform, or "
            "build libweightmesh and set WEIGHTMESH_LIBRARY to the path of libweightmesh.so"
        ) from error
    complete = all(hasattr(loaded, name) for name in _FUNCTIONS)
    if not complete or _release(version) < _release(VERSION):
        raise ImportError(
            f"{path} is libweightmesh {version} and older than the Python package ({VERSION}). "
            "Install the library of the same release, or unset WEIGHTMESH_LIBRARY if that names it"
        )
    for name, arguments in _FUNCTIONS.items():
        function = getattr(loaded, name)
        function.argtypes, function.restype = arguments, _RESULTS.get(name, c_int)
    return loaded


def _release(version: str) -> tuple[int, ...]:
    return tuple(int(number) for number in version.split("."))
