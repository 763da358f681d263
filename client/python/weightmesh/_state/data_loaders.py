"""Decides whether a data loader in Mesh's `state` may load state from a peer or a file.

A *replica* is one copy of the model in training. When it joins a job or resumes, the objects that
the script has passed as `state` load a peer's or a checkpoint's state. An optimizer should do that,
but a data loader usually should not: with another replica's seed and position, both would train on
the same batches. The script does not say which objects are loaders, so this module guesses that
from their names, classes and state. The rules for a loader are:

- It loads a checkpoint that is this replica's to continue.
- Otherwise it keeps its own state if the other has a data order, or if it has a position already.
- Otherwise it loads the state, with a warning if that comes from a peer.

The calls come in this order. For a resume: `claim`, `keep_first`, `before_resume`, and
`restore_initial` if the file is rejected. For a join: `before_join`. In both cases `keeps_own` is
asked for each object before it loads. `note_step` follows when the training begins.
"""

from __future__ import annotations

import contextlib
import copy
import logging
import re
import reprlib
import weakref
from typing import Protocol
from collections.abc import Mapping

from .._base.types import StateKey, Stateful
from .._ranks.ranks import Ranks

_log = logging.getLogger("weightmesh")


class Lock(Protocol):
    """A lock that all replicas see which resume from one checkpoint, on a disk or in a bucket."""

    def take(self) -> bool: ...

    def release(self) -> None: ...


# A key in a checkpoint's state. It says that several replicas write this file.
_SHARED = ".shared"
# An object is a loader if its key in `state` or its class name matches this.
_LOADER = re.compile("(?i)loader|sampler|dataset|reader|stream")
# Keys in a state_dict that determine the order of the data. PyTorch's loaders have a _base_seed and
# a _shared_seed even if their order is fixed.
_ORDER = re.compile(
    "(?i)(?<!_base_)(?<!_shared_)seed|rng|generator|random|permutation|^_?(perm|order|indices)$"
)
# With these weaker hints in its name, an object is a loader only if its state has an order.
_DATA = re.compile("(?i)(?<!meta)data|batch|position|cursor|shuffle|rng|random")


class DataLoaders:
    """Tracks the loaders among `parts`, the objects in Mesh's `state`.

    A loader's state has a position in the data. It may also have the *order* of the data: a seed, a
    generator or a permutation.
    """

    def __init__(self, parts: Mapping[StateKey, Stateful]) -> None:
        # Optimizers, modules and schedulers have these attributes, and are never loaders.
        others = "param_groups", "named_parameters", "last_epoch"
        self._parts = {
            name: part
            for name, part in parts.items()
            if not any(hasattr(part, attribute) for attribute in others)
        }
        self._positioned: set[StateKey] = set()  # these have read data, or loaded a position
        self._lock: Lock | None = None
        self._owns_file = True  # the loaders in the checkpoint are ours to continue
        self._rank_count = 1  # the number of processes that form this replica
        # Two sets of states by which a load can be undone. `note_step` drops both.
        self._before_shared_load: dict[StateKey, object] = {}  # `before_join` restores these
        self._initial: dict[StateKey, object] = {}  # before any load; for `restore_initial`

    def claim(self, lock: Lock, ranks: Ranks) -> None:
        """Decides whether this replica continues the loaders that a checkpoint has stored.

        Of the replicas that resume from one file, only the first to take `lock` does.
        """
        # Only rank 0 takes the lock, and all ranks of the replica get its result.
        self._owns_file = ranks.on_first(lambda: self._take_lock(lock))
        self._rank_count = ranks.count

    def _take_lock(self, lock: Lock) -> bool:
        """Whether this replica gets the file's loaders. It does if no lock applies."""
        self.release()
        if any(self._is_loader(name, part.state_dict()) for name, part in self._parts.items()):
            self._lock = lock
            weakref.finalize(self, self._lock.release)
            with contextlib.suppress(OSError):  # the folder may be read-only
                return bool(lock.take())
        return True

    def release(self) -> None:
        if self._lock is not None:
            self._lock.release()

    def for_checkpoint(self) -> dict[str, bool]:
        """The addition to a checkpoint's state which says that other replicas share the file."""
        return {} if self._owns_file else {_SHARED: True}

    def keep_first(self) -> None:
        """Saves the initial states before a file is loaded, in case that file is rejected later."""
        for name, part in self._parts.items():
            if name not in self._initial and self._is_loader(name, state := part.state_dict()):
                self._initial[name] = copy.deepcopy(state)

    def restore_initial(self) -> None:
        """Undoes the load of a rejected file."""
        self._positioned.clear()
        self._before_shared_load.clear()
        for name, state in self._initial.items():
            self._parts[name].load_state_dict(copy.deepcopy(state))

    def before_resume(self, states: Mapping[StateKey, object]) -> None:
        """Saves the states that `before_join` restores, if `states` come from a shared file."""
        if _SHARED not in states:
            return
        for name, part in self._parts.items():
            if self._is_loader(name, states.get(name)) and _order_of(states.get(name)):
                self._before_shared_load[name] = copy.deepcopy(part.state_dict())

    def before_join(self) -> None:
        """Undoes the load of a shared file when this replica joins a job that is already running.

        The replica that has written the file may still be reading those batches.
        """
        while self._before_shared_load:
            name, state = self._before_shared_load.popitem()
            self._parts[name].load_state_dict(state)

    def note_step(self) -> None:
        """Training has begun, so each loader now has a position of its own."""
        self._before_shared_load.clear()
        self._initial.clear()
        self._positioned.update(self._parts)

    def keeps_own(self, name: StateKey, state: object, is_from_peer: bool) -> bool:
        """Whether the object `name` must not load `state`. Warns if loading may repeat batches."""
        if name not in self._parts:
            return False
        has_order = bool(_order_of(state))
        if not self._is_loader(name, state):
            if is_from_peer and _order_of(state) != _order_of(self._parts[name].state_dict()):
                _log.warning(
                    "state[%r] has taken another replica's seed. If that orders the data, both "
                    'read the same batches: keep it in a part of its own, named "loader"',
                    name,
                )
            return False
        # The state belongs to another replica, which goes on reading from that position.
        is_foreign = is_from_peer or not self._owns_file
        if is_foreign and (has_order or name in self._positioned):
            _log.info("state[%r] reads data, so this replica keeps its own", name)
            return True
        self._positioned.add(name)
        # Within a replica all ranks load the state of rank 0, and so get the same order.
        if is_from_peer or (has_order and self._rank_count > 1):
            _log.warning(
                "state[%r] has taken the place in the data of %s. Both read the same batches, "
                "unless each has data or an order of its own: shuffle with mesh.seed",
                name,
                "another replica" if is_from_peer else "rank 0 on each rank",
            )
        return False

    def _is_loader(self, name: StateKey, state: object) -> bool:
        """Guesses whether `name` reads data: it iterates, or its name or class says so."""
        part = self._parts[name]
        names = f"{name} {type(part).__name__}"
        iterates = hasattr(part, "__iter__") or hasattr(part, "__next__")
        if (iterates and not isinstance(part, (Mapping, list))) or _LOADER.search(names):
            return True
        return bool(_DATA.search(names) and _order_of(state))


def _order_of(state: object) -> list[str]:
    """The values in a nested state that may determine the order of the data, as strings."""
    if not isinstance(state, Mapping):
        return []
    found = []
    for key, value in state.items():
        is_order = value is not None and _ORDER.search(str(key))
        found += [reprlib.repr(value)] if is_order else _order_of(value)
    return found
