"""The options of a Mesh, checked and translated for the library."""
from __future__ import annotations

import ctypes
import logging
from typing import Any, NamedTuple

from .._base import names as _names, regime
from .._model.weights import Weights
from .._native import declarations as c
from .._native import library as _library
from .._values.packing import PARTS
from . import unlaunched

_log = logging.getLogger("weightmesh")

# Options that have names here and numbers in weightmesh.h.
_NUMBERS = {
    "mode": {"lockstep": c.LOCKSTEP, "overlap": c.OVERLAP, "async": c.ASYNC},
    "wire": {"fp32": c.FP32, "bf16": c.BF16, "int8": c.INT8, "mod8": c.MOD8, "mod4": c.MOD4},
    "schedule": {"hash_cycle": 1, "derangement": 2, "exponential": 3},
    "snapshot_memory": {"host": 1, "cuda": 2},
    "global_memory": {"host": 1, "cuda": 2},
    "regime": regime.NUMBERS,
}
_TEXTS = {"socket_path", "run_id", "replica_name"}
_FIELDS = dict(c.Options._fields_)


class Settings(NamedTuple):
    """The arguments of Mesh that say how it enters its run, and how it syncs."""

    options: dict[str, Any]  # the result of library_options
    init: str
    knows_step: bool  # the script has told its step, or named a checkpoint
    local_steps: int | str | None
    local_steps_from: int | None
    outer_rate: float | None
    outer_momentum: float | None


def library_options(arguments: dict) -> dict:
    """Those given arguments of Mesh that are fields of weightmesh_options. Training sets the step."""
    names = _FIELDS.keys() - {"start_step"}
    return {name: value for name, value in arguments.items() if name in names and value is not None}


def find_names(given: dict) -> dict:
    """The names of the run and of the replica. Those that are not given come from the environment."""
    finders = {"run_id": _names.run_id, "replica_name": _names.replica_name}
    try:
        return {name: str(given.get(name, "")) or find() for name, find in finders.items()}
    except ValueError as error:
        unlaunched.shorten(error)
        raise


def make_options(given: dict, memory: int, waiting) -> c.Options:
    """ValueError names the option and what it may be."""
    options = c.Options(memory=memory, segments=c.SEGMENTS_AUTO, counts_steps=1)
    options.progress, options.prepare_join = waiting.callback, waiting.join_callback
    options.open_state, options.state_parts = waiting.state_callback, PARTS
    for name, value in given.items():
        if name in _NUMBERS:
            if value not in _NUMBERS[name]:
                raise ValueError(f"{name} is {value!r}; it may be {' or '.join(_NUMBERS[name])}")
            value = _NUMBERS[name][value]
        elif name in _TEXTS:
            value = _library.c_text(name, str(value))
        else:
            value = _check_number(name, value, _FIELDS[name])
        setattr(options, name, value)
    if options.allow_different_init == 2:  # "the trainer makes the weights equal", and Mesh is the trainer
        options.allow_different_init = c.COPY_FIRST
    if "replicas_min" not in given:
        options.replicas_min = _names.replicas_min()
    return options


def respect_frozen_base(options: c.Options, weights: Weights) -> None:
    if options.engine == c.GLOBAL_MODEL and not options.regime and regime.has_frozen_base(weights.model):
        options.regime = regime.NUMBERS["adaptive"]


def place_global_model(options: c.Options, weights: Weights) -> None:
    """Logs where a GPU reads the global model. Host copies have a warning, and need none on a GPU."""
    if weights.has_host_copies:
        options.global_memory = 0
    elif options.engine == c.GLOBAL_MODEL and options.memory == c.CUDA and weights.ranks.rank == 0:
        if options.global_memory == c.CUDA:
            _log.info("the global model has a copy on the GPU, which takes 4 bytes per parameter")
        else:
            _log.info(
                'the global model is in host memory. global_memory="cuda" spares the bus, '
                "and takes 4 bytes per parameter on the GPU"
            )


def _check_number(name, value, kind):
    """ctypes would cut a number that is too large without a word."""
    if kind is ctypes.c_double:
        return float(value)
    number = int(value)
    if number != value or kind(number).value != number:
        raise ValueError(f"{name} is {value!r}; it must be a whole number that is not negative")
    return number
