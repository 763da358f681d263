"""Makes the library's replica for a Mesh, and keeps one Mesh per thread under each name."""

from __future__ import annotations

import logging
import os
import threading
import weakref
from typing import Any

from .._native import declarations as c
from .._native.course import Course
from .._native.replica import Replica
from .._native.waiting import Waiting
from .options import Settings, find_names, make_options, place_global_model, respect_frozen_base

_log = logging.getLogger("weightmesh")

_INIT = {"equal": 0, "own": 1, "first": c.COPY_FIRST}  # weightmesh_options.allow_different_init
# These need a transfer at each entry, so all replicas of a run must have such tensors, or none.
_UNMIXED = b"buffers or frozen parameters"
# The meshes of this process, by thread, daemon and names.
_meshes: weakref.WeakValueDictionary[tuple[object, ...], Any] = weakref.WeakValueDictionary()


def make_replica(settings: Settings, weights: Any, waiting: Waiting) -> tuple[Any, Course]:
    """Returns a Replica or a ShardedReplica that has not entered yet, and its sync schedule."""
    if settings.init not in _INIT:
        raise ValueError(f"init is {settings.init!r}; it may be {' or '.join(_INIT)}")
    given = {"allow_different_init": _INIT[settings.init], **settings.options}
    given.update(weights.ranks.on_first(lambda: find_names(given)))
    waiting.touch = weights.touch
    options = make_options(given, weights.memory, waiting)
    options.settings = _UNMIXED if weights.has_unmixed else b""
    outer = settings.local_steps_from, settings.outer_rate, settings.outer_momentum
    course = Course(options, settings.local_steps, *outer)
    place_global_model(options, weights)
    respect_frozen_base(options, weights)
    # These rounds use only a part of the weights, or perhaps none, so only that part is loaded.
    may_stay_in_flight = options.mode not in (0, c.LOCKSTEP)
    if options.fragments or (may_stay_in_flight and weights.has_host_copies):
        options.touch = waiting.touch_callback
    if weights.shard is None:
        return Replica(options, weights, waiting), course
    from .._ranks.shards import ShardedReplica, options_of_shard  # it needs PyTorch

    return ShardedReplica(options_of_shard(options, weights), weights, waiting), course


def take_place(mesh: Any, socket_path: bytes | None) -> None:
    """Makes this thread's earlier Mesh of the same names leave, as when a notebook cell reruns."""
    daemon = socket_path or os.environ.get("WEIGHTMESH_SOCKET", "").encode()
    key = os.getpid(), threading.get_ident(), daemon, mesh.run_id, mesh.replica_name
    earlier = _meshes.get(key, mesh)
    if earlier is not mesh and earlier.status != "left":
        cure = "or give one Mesh all models, as a list or a dict"
        if earlier._weights.tensors != mesh._weights.tensors:
            raise RuntimeError(
                f"this process has another Mesh in run {mesh.run_id}, with another model: call its "
                f"leave() first, {cure}"
            )
        _log.warning("an earlier Mesh of this process leaves run %s for the new one", mesh.run_id)
        earlier.leave()
        earlier._why_left = (
            f"a later Mesh of this process has taken this one's place in run {mesh.run_id}: use "
            f"that one, {cure}"
        )
    _meshes[key] = mesh


def leave_daemon(socket_path: bytes) -> None:
    """Makes all meshes of this process leave that use the daemon at `socket_path`."""
    for key, mesh in list(_meshes.items()):
        if socket_path in key:
            mesh.leave()
