"""The structs and calls of weightmesh/outer.h."""

from __future__ import annotations

import ctypes
import weakref
from typing import Any

from . import library as _library

_PLACES_MAX = 512


class Sight(ctypes.Structure):
    """weightmesh_outer_sight"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("tensor", ctypes.c_uint64),
        ("name", ctypes.c_char_p),
        ("parameters", ctypes.c_uint64),
        ("before", ctypes.c_void_p),
        ("after", ctypes.c_void_p),
        ("lowest", ctypes.c_double),
        ("highest", ctypes.c_double),
        ("largest_move", ctypes.c_double),
        ("untrained", ctypes.c_uint64),
    ]


class Step(ctypes.Structure):
    """weightmesh_outer_step"""

    _fields_ = [
        ("struct_size", ctypes.c_size_t),
        ("only_averages", ctypes.c_uint64),
        ("momentum", ctypes.c_double),
        ("lead", ctypes.c_double),
        ("low", ctypes.c_double),
        ("high", ctypes.c_double),
        ("warning", ctypes.c_char_p),
    ]


class OuterRule:
    """A weightmesh_outer. Its tensors are flat NumPy arrays or torch tensors, and not empty."""

    def __init__(self) -> None:
        self._calls = _library.library()
        self._calls.weightmesh_outer_new.restype = ctypes.c_void_p
        self._calls.weightmesh_outer_places.restype = ctypes.c_size_t
        self._outer = self._calls.weightmesh_outer_new()
        if not self._outer:
            raise MemoryError
        weakref.finalize(self, self._calls.weightmesh_outer_free, self._outer)
        self._known: dict[int, tuple[int, Any]] = {}  # the library's number, and the places

    def choose(
        self,
        terms: _library.Streaming,
        key: int,
        label: tuple[str, bool],
        before: Any,
        after: Any,
        change: Any,
    ) -> Step:
        """`label`: the tensor's name, and whether it is untrained. `change` is before - after."""
        if key not in self._known:
            self._known[key] = len(self._known), self._places(after)
        number, places = self._known[key]
        samples = [_on_host(each[places]) for each in (before, after)]
        sight = Sight(ctypes.sizeof(Sight), number, label[0].encode(), len(after))
        sight.before, sight.after = map(_address, samples)
        sight.lowest, sight.highest = float(after.min()), float(after.max())
        sight.largest_move = max(float(change.max()), -float(change.min()))
        sight.untrained = label[1]
        step = Step(ctypes.sizeof(Step))
        arguments = terms, ctypes.byref(sight), ctypes.byref(step)
        if self._calls.weightmesh_outer_choose(self._outer, *arguments) != _library.OK:
            raise RuntimeError((step.warning or b"no memory for the outer step").decode())
        return step

    def _places(self, value: Any) -> Any:
        """An index for `value`."""
        room = (ctypes.c_uint64 * _PLACES_MAX)()
        places = room[: self._calls.weightmesh_outer_places(len(value), room)]
        if hasattr(value, "clone"):
            import torch

            return torch.tensor(places, device=value.device)
        import numpy

        return numpy.array(places)


def _on_host(samples: Any) -> Any:
    return samples.cpu() if hasattr(samples, "cpu") else samples


def _address(samples: Any) -> int:
    return int(samples.data_ptr() if hasattr(samples, "data_ptr") else samples.ctypes.data)
