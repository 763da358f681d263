"""The structs and calls of weightmesh/outer.h."""

from __future__ import annotations

import weakref
from ctypes import c_char_p, c_double, c_uint64, c_void_p
from typing import Any, Tuple

from .._state.values import address_of, is_tensor
from . import library as _library

_PLACES_MAX = 512

Label = Tuple[str, bool]  # a tensor's name, and whether it is untrained


class Sight(_library.Sized):
    """weightmesh_outer_sight"""

    _fields_ = _library.fields(
        ("tensor", c_uint64),
        ("name", c_char_p),
        ("parameters", c_uint64),
        ("before after", c_void_p),
        ("lowest highest largest_move", c_double),
        ("untrained", c_uint64),
    )


class Step(_library.Sized):
    """weightmesh_outer_step"""

    _fields_ = _library.fields(
        ("only_averages", c_uint64), ("momentum lead low high", c_double), ("warning", c_char_p)
    )


class OuterRule:
    """A weightmesh_outer. Its tensors are flat NumPy arrays or torch tensors, and not empty."""

    def __init__(self) -> None:
        self._calls = _library.library()
        self._outer = self._calls.weightmesh_outer_new()
        if not self._outer:
            raise MemoryError
        weakref.finalize(self, self._calls.weightmesh_outer_free, self._outer)
        self._known: dict[int, tuple[int, Any]] = {}  # the library's number, and the places

    def choose(
        self, terms: Any, key: int, label: Label, before: Any, after: Any, change: Any
    ) -> Step:
        """`terms` is a Streaming. `change` is before - after."""
        if key not in self._known:
            self._known[key] = len(self._known), self._places(after)
        number, places = self._known[key]
        samples = [each[places] for each in (before, after)]
        samples = [each.cpu() if is_tensor(each) else each for each in samples]
        sight = Sight(tensor=number, name=label[0].encode(), parameters=len(after))
        sight.before, sight.after = map(address_of, samples)
        sight.lowest, sight.highest = float(after.min()), float(after.max())
        sight.largest_move = max(float(change.max()), -float(change.min()))
        sight.untrained = label[1]
        step = Step()
        if self._calls.weightmesh_outer_choose(self._outer, terms, sight, step) != _library.OK:
            raise RuntimeError((step.warning or b"no memory for the outer step").decode())
        return step

    def _places(self, value: Any) -> Any:
        """An index for `value`."""
        room = (c_uint64 * _PLACES_MAX)()
        places = room[: self._calls.weightmesh_outer_places(len(value), room)]
        if is_tensor(value):
            import torch

            return torch.tensor(places, device=value.device)
        import numpy

        return numpy.array(places)
