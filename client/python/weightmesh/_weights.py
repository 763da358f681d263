"""What the library needs to know of a model's weights, wherever they are."""
from __future__ import annotations

import ctypes
from typing import NamedTuple, Sequence

from . import _library


class Tensor(NamedTuple):
    """One tensor of the model, the same on all replicas."""

    name: str
    shape: Sequence[int]  # in the order of memory, the slowest dimension first
    is_statistic: bool = False  # a running statistic: weightmesh_kind


class Weights:
    """The weights of one model. The subclasses are for NumPy arrays and for PyTorch modules.

    `load` is called before each call of the library, and `store` after it.
    """

    memory = _library.HOST
    shard = None  # the number of this part of a sharded model

    def __init__(self, tensors: Sequence[Tensor]):
        if not tensors:
            raise ValueError("the model has no weights that could be mixed")
        self.tensors = tensors
        self._flags = None
        self._flags_name = ""
        self._addresses = (ctypes.c_void_p * (len(tensors) + 1))()  # the last one is for the flags
        # What the library's calls take, between `load` and `store`.
        self.loaded = _library.Weights(data=ctypes.addressof(self._addresses), count=len(tensors))

    def load(self) -> None:
        """Finds the present addresses of all tensors. ValueError if the model is no longer the same."""
        self.loaded.stream = self._fill(self._addresses)

    def store(self) -> None:
        """Called when the library may have changed the values."""

    def averaged(self) -> list:
        """The float32 values on which the library works, between `load` and `store`: NumPy arrays or
        tensors. Without running statistics; tied weights once."""
        return self._loaded(lambda tensor: not tensor.is_statistic)

    def all(self) -> list:
        """The same with running statistics."""
        return self._loaded(lambda tensor: True)

    def _loaded(self, is_wanted):
        values = {}
        for k, tensor in enumerate(self.tensors):
            if is_wanted(tensor) and self._addresses[k] not in values:
                values[self._addresses[k]] = self._value(k)
        return [value for value in values.values() if value is not None]

    def describe(self):
        """The array of weightmesh_tensor that an attach takes."""
        tensors = list(self.tensors)
        if self._flags is not None:
            tensors.append(Tensor(self._flags_name, self._flags.shape))
        described = (_library.Tensor * len(tensors))()
        for place, tensor in zip(described, tensors):
            place.name = tensor.name.encode()
            place.shape = (ctypes.c_uint64 * len(tensor.shape))(*tensor.shape)
            place.rank = len(tensor.shape)
            place.kind = _library.STATISTIC if tensor.is_statistic else _library.WEIGHT
        return described

    def add_flags(self, name: str, count: int) -> None:
        """Adds a tensor by which replicas can tell each other something. Call it before the attach."""
        self._flags_name = name
        self._flags, self._addresses[len(self.tensors)] = self._zeros(count)
        self.loaded.count += 1

    def raise_flags(self, flags) -> None:
        """Sets these flags to 1 and all others to 0. Every wire format keeps 0 exactly. So a flag
        that is not 0 after an exchange was raised by this replica or by its source."""
        self._flags[...] = 0
        for flag in flags:
            self._flags[flag] = 1

    def raised_flags(self) -> list:
        return [flag for flag, value in enumerate(self._flags.tolist()) if value]

    def untraced(self, function):
        """The function, hidden from a compiler that traces the trainer's code."""
        return function

    def wait(self) -> None:
        """Returns when the device has done the work that the trainer gave it."""

    def watch_checkpoints(self) -> None:
        """From now on `has_loaded_checkpoint` works, until `release`."""

    def has_loaded_checkpoint(self) -> bool:
        """Whether the trainer has called load_state_dict since the last question."""
        return False

    def release(self) -> None:
        """Removes from the model what the mesh has added to it."""

    def _zeros(self, count):
        """A float32 vector where the model is, and its address."""
        raise NotImplementedError

    def _value(self, k):
        """The array or tensor at address k; None if there is nothing that is trained."""
        raise NotImplementedError

    def _fill(self, addresses) -> int | None:
        """Writes the address of each tensor; returns the CUDA stream, or None."""
        raise NotImplementedError
