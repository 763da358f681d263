"""What the library needs to know of a model's weights, wherever they are."""
from __future__ import annotations

import bisect
import contextlib
import ctypes
import itertools
import math
from typing import Any, Callable, Collection, ContextManager, Mapping, NamedTuple, Sequence

from .._native import library as _library
from .._ranks.ranks import Ranks
from .pieces import Piece, cover, flat
from .samples import Samples


class Tensor(NamedTuple):
    """One tensor of the model, the same on all replicas."""

    name: str
    shape: Sequence[int]  # in the order of memory, the slowest dimension first
    is_statistic: bool = False  # a running statistic: weightmesh_kind
    whole_shape: tuple[int, int] = (0, 0)  # of a shard, as in weightmesh_tensor


class Stretch(NamedTuple):
    """Where one of the script's tensors or arrays lies in the flattened model."""

    value: Any
    master: Any  # the optimizer's float32 copy, or None
    first: int
    is_masked: bool  # it holds -inf, where the library has 0


class Load(NamedTuple):
    """The calls of load_state_dict between two exchanges."""

    tensors: frozenset[int]
    is_habit: bool  # the script has loaded these before each of the last exchanges, too


class Weights:
    """The weights of one model. The subclasses are for NumPy arrays and for PyTorch modules.

    `lent` surrounds each call of the library: `load` comes before it, and `store` after it. A
    round may lend *by touch*: only the parameters that the library names are loaded and stored.
    """

    memory = _library.HOST
    shard = None  # the number of this part of a sharded model
    device_mesh = None  # of such a model
    optimizers = None  # Optimizers, of a PyTorch module
    moments = None  # with share_moments
    has_unmixed = False
    has_host_copies = False  # the same on all holders
    frozen_names = ()
    tables = ()  # the numbers of embeddings and output layers
    is_unchanged = False  # the caller says so between `load` and `store`: no other rank needs them

    def __init__(self, tensors: Sequence[Tensor]):
        if not tensors:
            raise ValueError("the model has no weights that could be mixed")
        self.tensors = tensors
        self._is_lent = False
        self.after_store = []  # functions to call then, once
        self.ranks = Ranks()  # all processes of the replica
        self.holders = Ranks()  # those with a copy of these very weights; the first one exchanges them
        self._masked = set()  # the tensors that hold -inf
        self._hidden = []
        self._all_pieces = [(k, 0, math.prod(tensor.shape)) for k, tensor in enumerate(tensors)]
        # By touch: the ranges of the flattened model that are loaded, and written. None: all.
        self._touched = self._written = None
        self._flat = None
        self._suspicions = 0
        self._addresses = (ctypes.c_void_p * len(tensors))()
        # What the library's calls take, between `load` and `store`.
        self.loaded = _library.Weights(data=ctypes.addressof(self._addresses), count=len(tensors))
        self._untrained = (ctypes.c_uint8 * len(tensors))()
        self.loaded.untrained = ctypes.addressof(self._untrained)

    @contextlib.contextmanager
    def lent(self, by_touch: bool = False):
        self.load(by_touch)
        self._is_lent = True
        try:
            yield
        finally:
            self._is_lent = False
            self.store()
        while self.after_store:
            self.after_store.pop()()

    @contextlib.contextmanager
    def shown(self, by_touch: bool):
        """As `lent`, for a call that changes nothing. No other rank has to take part."""
        self.load(by_touch)
        try:
            yield
        finally:
            Weights.store(self)

    def stretches(self) -> list[Stretch]:
        """Tied weights once. No other rank has to take part."""
        with self.shown(by_touch=True):  # the script may have replaced tensors
            return [Stretch(*self._held(k), first, k in self._masked) for k, first in zip(*self._flattened())]

    def _held(self, k: int) -> tuple:
        """The script's own tensor k, and its master."""
        return self._value(k), None

    def sample(self, is_after_call: bool) -> list:
        """Samples.take of the weights. `is_after_call`: the script has not run since `store`."""
        return Samples(list(self.model.values())).take()

    def load(self, by_touch: bool = False) -> None:
        """Finds the present addresses of all tensors. ValueError if the model is no longer the same."""
        self.loaded.stream = self._fill(self._addresses)
        self._touched, self._written = ([], []) if by_touch else (None, None)
        if not by_touch:
            self._load_pieces(self._all_pieces)

    def touch(self, first: int = 0, count: float = math.inf, writes: bool = True) -> None:
        """The library is about to use these parameters of the flattened model."""
        if self._touched is None:
            return
        if new := cover(self._touched, first, first + count):
            self._load_pieces([piece for each in new for piece in self._pieces(*each)])
        if writes:
            cover(self._written, first, first + count)

    def _written_pieces(self) -> list[Piece]:
        if self._written is None:
            return self._all_pieces
        return [piece for each in self._written for piece in self._pieces(*each)]

    def _load_pieces(self, pieces: Sequence[Piece]) -> None:
        if self._masked:
            self._hide(piece for piece in pieces if piece[0] in self._masked)

    def _flattened(self) -> tuple:
        """The tensors of the flattened model, and their bounds in it."""
        if self._flat is None:
            own = list(self._own(True).values())
            self._flat = own, [0, *itertools.accumulate(math.prod(self.tensors[k].shape) for k in own)]
        return self._flat

    def _pieces(self, first: int, end: float) -> list[Piece]:
        """Of this stretch of the flattened model."""
        own, bounds = self._flattened()
        places = range(bisect.bisect_right(bounds, first) - 1, bisect.bisect_left(bounds, min(end, bounds[-1])))
        return [(own[n], max(first - bounds[n], 0), min(end, bounds[n + 1]) - bounds[n]) for n in places]

    def store(self) -> None:
        """Called when the library may have changed the values."""
        while self._hidden:
            value, mask = self._hidden.pop()
            value[mask] = -math.inf

    def sum_decays(self) -> None:
        """From now on the library gets weightmesh_weights.decay, if the framework knows it."""

    def averaged(self) -> list:
        """The float32 values on which the library works, between `load` and `store`: NumPy arrays or
        tensors. Without running statistics; tied weights once."""
        return list(map(self._value, self._own(False).values()))

    def labels(self) -> list:
        """For each value of `averaged()` its name, and whether no optimizer trains it at present."""
        return [(self.tensors[k].name, bool(self._untrained[k])) for k in self._own(False).values()]

    def all(self) -> list:
        """The same with running statistics."""
        return list(map(self._value, self._own(True).values()))

    def value(self, k: int) -> Any:
        """That of tensor k, as the last call of the library has left it."""
        return self._value(k)

    def finder(self) -> Callable[[Any], int | None]:
        """A function that gives k for tensor k, and for an optimizer's float32 copy of it."""
        raise NotImplementedError

    def _own(self, with_statistics: bool) -> dict:
        """For each address, the first tensor that lies there."""
        own = {}
        for k, tensor in enumerate(self.tensors):
            if with_statistics or not tensor.is_statistic:
                own.setdefault(self._addresses[k], k)
        return own

    def describe(self):
        """The array of weightmesh_tensor that an attach takes."""
        described = (_library.Tensor * len(self.tensors))()
        for place, tensor in zip(described, self.tensors):
            place.name = tensor.name.encode()
            place.shape = (ctypes.c_uint64 * len(tensor.shape))(*tensor.shape)
            place.reserved[:2] = tensor.whole_shape
            place.rank = len(tensor.shape)
            place.kind = _library.STATISTIC if tensor.is_statistic else _library.WEIGHT
        for k in self.tables:
            described[k].reserved[2] = 1
        return described

    def gaps(self, mixed: bytes) -> list:
        """Pairs of an index into `averaged()` and a slice of that value's memory, for the segments
        whose byte in `mixed` is 0."""
        averaged = {k: place for place, k in enumerate(self._own(False).values())}
        total, gaps = self._flattened()[1][-1], []
        for segment in (n for n, is_mixed in enumerate(mixed) if not is_mixed):
            pieces = self._pieces(total * segment // len(mixed), total * (segment + 1) // len(mixed))
            gaps += [(averaged[k], slice(begin, end)) for k, begin, end in pieces if k in averaged]
        return gaps

    # --- constant -inf, as in a mask: the library sees 0 in its place ---

    def hide_infinities(self) -> None:
        """Looks for tensors with -inf, between `load` and `store`."""
        self.touch(writes=False)
        values = {k: self._value(k) for k in self._own(True).values()}
        found = [k for k, value in values.items() if k not in self._masked and all(value.shape) and value.min() == -math.inf]
        self._masked.update(found)
        self._hide(self._all_pieces[k] for k in found)

    def suspect_infinities(self) -> None:
        """Another replica's weights were not finite. The search is a pass, so it gets rarer."""
        self._suspicions += 1
        if self._suspicions & (self._suspicions - 1) == 0:
            self.hide_infinities()

    def _hide(self, pieces) -> None:
        for k, begin, end in pieces:
            value = flat(self._value(k))[begin:end]
            mask = value == -math.inf
            value[mask] = 0
            self._hidden.append((value, mask))

    # --- what is not mixed ---

    def unmixed(self, with_mixed: bool = False) -> dict:
        """The rest of the model's state_dict(), by name."""
        raise NotImplementedError

    def take(self, values: Mapping, may_differ: bool = True, is_expected: bool = False) -> None:
        """Takes such values of another replica. RuntimeError if they do not fit."""
        raise NotImplementedError

    def shadows(self, parts: Mapping):
        """The Shadows in these parts of `state`; None without PyTorch."""
        return None

    def equalize(self, has_resumed: bool) -> None:
        """Gives all `holders` the whole model of the first one."""

    def masters_follow(self) -> ContextManager[None]:
        """Surrounds code that sets parameters or loads an optimizer's state. Then the parameters count,
        and not an optimizer's float32 copies, which may be older."""
        return contextlib.nullcontext()

    def note_buffers(self) -> None:
        """The mesh has set the buffers, so that is no change by the training."""

    def warn_of_host_copies(self) -> None:
        """Warns if the library cannot work on the device of the weights."""

    def watch(self) -> None:
        """Call it in each step, before the exchange."""

    def look_outside(self) -> None:
        """Warns of what the training has changed and the mesh does not mix."""

    def untraced(self, function):
        """The function, hidden from a compiler that traces the trainer's code."""
        return function

    def wait(self) -> None:
        """Returns when the device has done the work that the trainer gave it."""

    def watch_checkpoints(self) -> None:
        """From now on the next two work, until `release`."""

    def has_loads(self) -> bool:
        """Whether the trainer has called load_state_dict since the last `take_loads`."""
        return False

    def take_loads(self) -> Load | None:
        """Call it before each exchange, after `load`. Other calls only forget the loads."""
        return None

    @contextlib.contextmanager
    def naming(self, replaced: Collection[int] | None):
        """Meanwhile `loaded` tells the library that the trainer has replaced these tensors; None: all."""
        if replaced is not None:
            names = (ctypes.c_uint8 * len(self.tensors))(*(k in replaced for k in range(len(self.tensors))))
            self.loaded.replaced = ctypes.addressof(names)
        try:
            yield
        finally:
            self.loaded.replaced = None

    def release(self) -> None:
        """Removes from the model what the mesh has added to it."""

    def _value(self, k):
        """The array or tensor at address k."""
        raise NotImplementedError

    def _fill(self, addresses) -> int | None:
        """Writes the address of each tensor; returns the CUDA stream, or None."""
        raise NotImplementedError
