"""Weights that are NumPy arrays."""
from __future__ import annotations

import re

from .trees import flatten
from .weights import Tensor, Weights

# What PyTorch, Keras and Flax call running statistics.
_STATISTIC = re.compile(r"(running|moving)_(mean|var|variance)$|(^|[./])batch_stats[./]")
_COPY = "the mesh changes the weights in place, so give it a copy by numpy.array, and keep them there"


class ArrayWeights(Weights):
    """A tree of float32 arrays, which the mesh changes in place. The trainer may put others in it."""

    def __init__(self, tree):
        self._tree, self._arrays = tree, flatten(tree)
        for name, array in self._arrays.items():
            _address(name, array)
        super().__init__([Tensor(name, a.shape, bool(_STATISTIC.search(name))) for name, a in self._arrays.items()])

    @property
    def model(self):
        return flatten(self._tree)

    def _fill(self, addresses):
        arrays = self.model
        if arrays.keys() != self._arrays.keys():
            odd = min(arrays.keys() ^ self._arrays.keys())
            raise ValueError(f"the model has gained or lost {odd}: make a new Mesh, with another run_id")
        self._arrays = arrays
        for k, tensor in enumerate(self.tensors):
            array = arrays[tensor.name]
            addresses[k] = _address(tensor.name, array)
            if array.shape != tensor.shape:
                raise ValueError(f"{tensor.name} has shape {array.shape} now and had {tensor.shape}")

    def unmixed(self, with_mixed=False):
        return self.model if with_mixed else {}

    def take(self, values, may_differ=True, is_expected=False):
        arrays = self.model
        for name, value in values.items():
            arrays[name][...] = value

    def _value(self, k):
        return self._arrays[self.tensors[k].name]


def _address(name, array):
    """Raises an error if the library cannot work on the array."""
    interface = getattr(array, "__array_interface__", None)
    if interface is None:
        raise TypeError(f"{name} is a {type(array).__name__}, not a NumPy array: {_COPY}")
    if interface["typestr"] != "<f4" or interface["strides"] is not None:
        raise ValueError(
            f"{name} must be a contiguous float32 array: numpy.ascontiguousarray({name}, "
            "dtype=numpy.float32)"
        )
    if interface["data"][1]:
        raise ValueError(f"{name} is read-only: {_COPY}")
    if interface["data"][0] % 4:
        raise ValueError(
            f"{name} is not aligned to 4 bytes, as can happen to a view of a file or of a buffer. "
            f"Train a copy: model[{name!r}] = model[{name!r}].copy()"
        )
    return interface["data"][0]
