"""Weights that are NumPy arrays."""
from __future__ import annotations

import re
from typing import Mapping

from .weights import Tensor, Weights

# What PyTorch, Keras and Flax call running statistics.
_STATISTIC = re.compile(r"(running|moving)_(mean|var|variance)$|(^|[./])batch_stats[./]")


class ArrayWeights(Weights):
    """A mapping from names to float32 arrays, which the mesh changes in place."""

    def __init__(self, arrays: Mapping):
        self.model = self._arrays = arrays
        for name, array in arrays.items():
            _address(name, array)
        super().__init__([Tensor(name, a.shape, bool(_STATISTIC.search(name))) for name, a in arrays.items()])

    def _fill(self, addresses):
        if len(self._arrays) != len(self.tensors):
            raise ValueError(
                f"the model has {len(self._arrays)} arrays now and had {len(self.tensors)}: "
                "make a new Mesh, with another run_id"
            )
        for k, tensor in enumerate(self.tensors):
            array = self._arrays[tensor.name]
            addresses[k] = _address(tensor.name, array)
            if array.shape != tensor.shape:
                raise ValueError(f"{tensor.name} has shape {array.shape} now and had {tensor.shape}")

    def unmixed(self, with_mixed=False):
        return dict(self._arrays) if with_mixed else {}

    def take(self, values, may_differ=True, is_expected=False):
        for name, value in values.items():
            self._arrays[name][...] = value

    def _value(self, k):
        return self._arrays[self.tensors[k].name]


def _address(name, array):
    """Raises an error if the library cannot work on the array."""
    interface = getattr(array, "__array_interface__", None)
    if interface is None:
        raise TypeError(f"{name} is a {type(array).__name__}, not a NumPy array")
    if interface["typestr"] != "<f4" or interface["strides"] is not None:
        raise ValueError(
            f"{name} must be a contiguous float32 array: numpy.ascontiguousarray({name}, "
            "dtype=numpy.float32)"
        )
    if interface["data"][1]:
        raise ValueError(f"{name} is read-only; copy it")
    if interface["data"][0] % 4:
        raise ValueError(
            f"{name} is not aligned to 4 bytes, as can happen to a view of a file or of a buffer. "
            f"Train a copy: model[{name!r}] = model[{name!r}].copy()"
        )
    return interface["data"][0]
