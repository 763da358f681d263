"""Weights: presents a model's tensors to the C library, which syncs them with other replicas.

The library sees only an array of addresses of float32 memory, one for each tensor. This base class
keeps that array, and defines what a Mesh needs from any model. Its subclasses are for NumPy arrays
and for PyTorch modules. Many methods do nothing here, because only a module needs them.

- To *mix* a tensor is to average it with other replicas, and an *exchange* is one such sync.
- The *flattened model* is all distinct tensors in a row. The library names ranges of it.
- A *span* is a range of all tensors in a row. Unlike the flattened model, that repeats tied ones.
- The caller *lends* the weights for each call of the library. `load` prepares the memory before the
  call, which may mean float32 copies, and `store` writes the result back to the model.
- Lending *by touch* loads and stores only the ranges that the library names through `touch`.

`lent` calls `load`, the library calls `touch` any number of times, and `store` ends the lending. A
subclass must provide `model`, `_value` and `_fill`.
"""

from __future__ import annotations

import bisect
import contextlib
import ctypes
import itertools
import math
from typing import Any, Callable, Collection, Mapping, NamedTuple, Sequence

from .._native import declarations as c
from .._native import library as _library
from .._ranks.ranks import Ranks
from .pieces import Range, cover, flat
from .samples import Sample, Sampler


class Tensor(NamedTuple):
    """One tensor of the model, the same on all replicas."""

    name: str
    shape: Sequence[int]  # in the order of memory, the slowest dimension first
    is_statistic: bool = False  # a running statistic, as of BatchNorm
    whole_shape: tuple[int, int] = (0, 0)  # for a shard: the rows and columns of the whole tensor


class Stretch(NamedTuple):
    """Where one of the script's tensors or arrays lies in the flattened model."""

    value: Any
    master: Any  # the optimizer's float32 copy, or None
    first: int  # the position of its first element
    is_masked: bool  # it holds -inf, where the library has 0


class Load(NamedTuple):
    """The calls of load_state_dict between two exchanges."""

    tensors: frozenset[int]  # the indices of the loaded ones
    is_habit: bool  # the script has loaded these before each of the last exchanges, too


class Weights:
    """The weights of one model. `k` is always an index into `tensors`."""

    memory = c.HOST  # where the library works: HOST or CUDA
    shard = None  # under FSDP2, the number of this rank's shard
    device_mesh = None  # likewise, the model's DeviceMesh
    optimizers = None  # the Optimizers of a PyTorch module
    moments = None  # the Moments of a PyTorch module, with local_steps="auto"
    undoing = None  # the Undoing of a PyTorch module
    output_moments = None  # the OutputMoments of a PyTorch module
    has_unmixed = False  # there are buffers or frozen parameters that are only copied
    has_host_copies = False  # the library works on copies in host memory; equal on all holders
    frozen_names = ()
    tables = ()  # the indices of large embeddings and output layers
    # The caller sets this before `store` if the call changed nothing, which spares a broadcast.
    is_unchanged = False

    def __init__(self, tensors: Sequence[Tensor]):
        if not tensors:
            raise ValueError("the model has no weights that could be mixed")
        self.tensors = tensors
        self._is_lent = False
        self.after_store = []  # functions to call once, when the present lending has ended
        self.ranks = Ranks()  # all processes of the replica
        # The ranks with a copy of these same weights. Only the first of them exchanges them.
        self.holders = Ranks()
        self._masked = set()  # the indices of the tensors that hold -inf
        self._hidden = []  # pairs (values, mask) in which 0 has replaced -inf
        # Where each tensor begins in a span, and where the last one ends.
        self._bounds = [0, *itertools.accumulate(math.prod(tensor.shape) for tensor in tensors)]
        self._whole_span = 0, self._bounds[-1]
        # By touch: the ranges of the flattened model that are loaded, and written. None: all.
        self._touched = self._written = None
        self._flat = None  # the cached result of `_flattened`
        self._suspicions = 0  # the calls of `suspect_infinities`
        self._addresses = (ctypes.c_void_p * len(tensors))()
        # The struct that the library's calls take. It is valid between `load` and `store`.
        self.loaded = c.Weights(data=ctypes.addressof(self._addresses), count=len(tensors))
        # One flag for each tensor, which a subclass sets if no optimizer trains it.
        self._untrained = (ctypes.c_uint8 * len(tensors))()
        self.loaded.untrained = ctypes.addressof(self._untrained)

    @contextlib.contextmanager
    def lent(self, by_touch: bool = False):
        """Surrounds a call of the library that may change the weights. All ranks must take part."""
        self.load(by_touch)
        self._is_lent = True
        try:
            yield
        finally:
            self._is_lent = False
            self.store()
        while self.after_store:
            function = self.after_store.pop()
            function()

    @contextlib.contextmanager
    def shown(self, by_touch: bool):
        """As `lent`, for a call that changes nothing. No other rank has to take part."""
        self.load(by_touch)
        try:
            yield
        finally:
            # Not the subclass's `store`, which would write back and may be a collective.
            Weights.store(self)

    def stretches(self) -> list[Stretch]:
        """Each distinct tensor's place in the flattened model. One rank may call this alone."""
        with self.shown(by_touch=True):  # the script may have replaced tensors
            indices, bounds = self._flattened()
            return [
                Stretch(*self._held(k), first, k in self._masked)
                for k, first in zip(indices, bounds)
            ]

    def _held(self, k: int) -> tuple:
        """The script's own tensor k, and the optimizer's float32 copy of it or None."""
        return self._value(k), None

    def sample(self, is_after_call: bool) -> Sample:
        """A few elements of each tensor, by which the caller can detect a change.

        `is_after_call` says that the script has not run since `store`.
        """
        return Sampler().take(list(self.model.values()))

    def load(self, by_touch: bool = False) -> None:
        """Finds all tensors' present addresses. Raises ValueError if the model has changed."""
        self.loaded.stream = self._fill(self._addresses)
        by_touch = by_touch and not self._is_loaded_in_place()
        self._touched, self._written = ([], []) if by_touch else (None, None)
        if not by_touch:
            self._load_spans([self._whole_span])

    def _is_loaded_in_place(self) -> bool:
        """Whether loading and storing do nothing, so that it does not matter what is touched."""
        return not self._masked

    def touch(self, first: int = 0, count: float = math.inf, writes: bool = True) -> None:
        """The library will now use `count` elements of the flattened model. Loads the new ones."""
        if self._touched is None:
            return
        # `cover` adds the range to the list, and returns the parts that were not in it yet.
        if new := cover(self._touched, first, first + count):
            self._load_spans(self._spans(new))
        if writes:
            cover(self._written, first, first + count)

    def _written_spans(self) -> list[Range]:
        """The spans that the library may have changed during this lending."""
        return [self._whole_span] if self._written is None else self._spans(self._written)

    def _load_spans(self, spans: Sequence[Range]) -> None:
        """Prepares these spans for the library. The base class only hides their -inf."""
        for span in spans:
            self._hide(self._masked, *span)

    def _flattened(self) -> tuple:
        """The indices of the distinct tensors, and their bounds in the flattened model."""
        if self._flat is None:
            own = list(self._own().values())
            sizes = (math.prod(self.tensors[k].shape) for k in own)
            self._flat = own, [0, *itertools.accumulate(sizes)]
        return self._flat

    def _spans(self, ranges: Sequence[tuple[int, float]]) -> list[Range]:
        """Converts ranges of the flattened model."""
        own, bounds = self._flattened()

        def convert(position: int) -> int:
            n = bisect.bisect_right(bounds, position) - 1
            return self._bounds[own[n]] + position - bounds[n]

        clipped = ((first, min(end, bounds[-1])) for first, end in ranges)
        return [(convert(first), convert(end - 1) + 1) for first, end in clipped if first < end]

    def store(self) -> None:
        """Ends a lending. This base class only puts the hidden -inf back."""
        while self._hidden:
            value, mask = self._hidden.pop()
            value[mask] = -math.inf

    def sum_decays(self) -> None:
        """From now on, tells the library how much weight decay the optimizers have applied."""

    def all(self) -> list:
        """The float32 arrays or tensors on which the library works, between `load` and `store`.

        Tied weights appear once.
        """
        return list(map(self._value, self._own().values()))

    def value(self, k: int) -> Any:
        """The float32 value of tensor k, as the last call of the library has left it."""
        return self._value(k)

    def finder(self) -> Callable[[Any], int | None]:
        """A function that gives k for tensor k, and for an optimizer's float32 copy of it."""
        raise NotImplementedError

    def _own(self) -> dict:
        """Maps each address to the index of its first tensor, so that tied weights count once."""
        own = {}
        for k in range(len(self.tensors)):
            own.setdefault(self._addresses[k], k)
        return own

    def describe(self):
        """The array of weightmesh_tensor structs with which the replica enters its run."""
        described = (c.Tensor * len(self.tensors))()
        for place, tensor in zip(described, self.tensors):
            place.name = _library.c_text("a tensor's name", tensor.name)
            place.shape = (ctypes.c_uint64 * len(tensor.shape))(*tensor.shape)
            place.reserved[:2] = tensor.whole_shape
            place.rank = len(tensor.shape)
            place.kind = c.STATISTIC if tensor.is_statistic else c.WEIGHT
        for k in self.tables:
            described[k].reserved[2] = 1  # marks a table
        return described

    # --- Constant -inf, as in a mask. The library would reject it, so it sees 0 in its place. ---

    def hide_infinities(self) -> None:
        """Looks for tensors with -inf, between `load` and `store`."""
        self.touch(writes=False)
        values = {k: self._value(k) for k in self._own().values()}
        found = [
            k
            for k, value in values.items()
            if k not in self._masked and all(value.shape) and value.min() == -math.inf
        ]
        self._masked.update(found)
        self._hide(found, *self._whole_span)

    def suspect_infinities(self) -> None:
        """Call it when another replica's weights were not finite, which a mask might explain.

        A search reads the whole model, so only calls 1, 2, 4, 8 and so on make one.
        """
        self._suspicions += 1
        is_power_of_two = self._suspicions & (self._suspicions - 1) == 0
        if is_power_of_two:
            self.hide_infinities()

    def _hide(self, tensors: Collection[int], begin: int, end: int) -> None:
        """Replaces -inf by 0 where these tensors lie in a span, and notes where, for `store`."""
        for k in tensors:
            first = self._bounds[k]
            if end <= first or self._bounds[k + 1] <= begin:
                continue
            value = flat(self._value(k))[max(begin - first, 0) : end - first]
            mask = value == -math.inf
            value[mask] = 0
            self._hidden.append((value, mask))

    # --- what is not mixed ---

    def unmixed(self, with_mixed: bool = False) -> dict:
        """The entries of the state_dict that are not mixed, by name; `with_mixed`: all entries."""
        raise NotImplementedError

    def take(self, values: Mapping, may_differ: bool = True, is_expected: bool = False) -> None:
        """Loads such entries of another replica. Raises RuntimeError if they do not fit."""
        raise NotImplementedError

    def shadows(self, parts: Mapping):
        """The copies of the weights, such as an EMA, in these objects. None without PyTorch."""
        return None

    def equalize(self, has_resumed: bool) -> None:
        """Gives all `holders` the whole model of the first one."""

    def masters_follow(self) -> contextlib.AbstractContextManager[None]:
        """Surrounds code that sets parameters or loads an optimizer's state.

        Afterwards the optimizer's float32 copies, which may be older, take the parameters' values.
        """
        return contextlib.nullcontext()

    def note_buffers(self) -> None:
        """Records that the Mesh has set the buffers, so that this is not blamed on the training."""

    def warn_of_host_copies(self) -> None:
        """Warns if the library cannot work on the device of the weights."""

    def watch(self) -> None:
        """Observes the optimizers and the model. Call it in each step, before the exchange."""

    def look_outside(self) -> None:
        """Warns about values that the training has changed, and that are not mixed."""

    def untraced(self, function):
        """The function, hidden from a compiler that traces the trainer's code."""
        return function

    def wait(self) -> None:
        """Returns when the device has done the work that the trainer gave it."""

    def watch_checkpoints(self) -> None:
        """Starts to track load_state_dict for `has_loads` and `take_loads`, until `release`."""

    def has_loads(self) -> bool:
        """Whether the trainer has called load_state_dict since the last `take_loads`."""
        return False

    def take_loads(self) -> Load | None:
        """Returns and forgets the recent loads. Call it before each sync, after `load`."""
        return None

    @contextlib.contextmanager
    def naming(self, replaced: Collection[int] | None):
        """In this block `loaded` tells the library that the script has replaced these tensors.

        None stands for all of them.
        """
        if replaced is not None:
            count = len(self.tensors)
            flags = (ctypes.c_uint8 * count)(*(k in replaced for k in range(count)))
            self.loaded.replaced = ctypes.addressof(flags)
        try:
            yield
        finally:
            self.loaded.replaced = None

    def release(self) -> None:
        """Removes from the model what the mesh has added to it."""

    def _value(self, k):
        """The float32 array or tensor whose address the library has for tensor k."""
        raise NotImplementedError

    def _fill(self, addresses) -> int | None:
        """Writes the address of each tensor; returns the CUDA stream, or None."""
        raise NotImplementedError
