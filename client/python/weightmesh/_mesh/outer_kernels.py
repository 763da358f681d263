"""Binds include/weightmesh/outer.h, which chooses the outer momentum for each tensor.

With local steps, machines average their weights only now and then. An *outer step* then applies
momentum to the move from the last result to the new average. _mesh/outer_optimizer.py computes that
step, but the C library decides its size. The library does not see the tensors, which may be on a
GPU. This module sends it a summary of each instead: a few sampled elements and the extremes.

For each outer step the caller iterates over `choose`, which yields a Step for each tensor. With the
last result x, the new average w and a velocity v, the caller then computes v = momentum * v + (w -
x) and x = w + lead * v, and clamps x between `low` and `high`. `only_averages` means that no
optimizer has made the change, so x becomes w and v becomes 0. An element of w that is exactly 0 has
been pruned, and stays 0.
"""

from __future__ import annotations

import importlib
import math
import weakref
from ctypes import c_char_p, c_double, c_uint64, c_void_p
from typing import Any
from collections.abc import Iterator, Mapping, Sequence

from .._model.pieces import batches
from .._native import library as _library
from .._values.values import address_of, is_tensor

_SAMPLES_MAX = 512  # the most positions that weightmesh_outer_places returns
_FLOAT_BYTES = 4  # all tensors are float32

Label = tuple[str, bool]  # a tensor's name, and whether it is untrained


class TensorSummary(_library.Sized):
    """What the library learns about one tensor: weightmesh_outer_sight."""

    _fields_ = _library.fields(
        ("tensor", c_uint64),
        ("name", c_char_p),
        ("parameters", c_uint64),
        ("before after", c_void_p),
        ("lowest highest largest_move", c_double),
        ("untrained", c_uint64),
    )


class Step(_library.Sized):
    """The library's choice for one tensor: weightmesh_outer_step."""

    _fields_ = _library.fields(
        ("only_averages", c_uint64), ("momentum lead low high", c_double), ("warning", c_char_p)
    )


class OuterRule:
    """Owns a weightmesh_outer. All tensors are flat, non-empty NumPy arrays or torch tensors."""

    def __init__(self) -> None:
        self._calls = _library.library()
        self._outer = self._calls.weightmesh_outer_new()
        if not self._outer:
            raise MemoryError
        weakref.finalize(self, self._calls.weightmesh_outer_free, self._outer)
        # By key: the tensor's number in the library, and the positions at which it is sampled.
        self._known: dict[int, tuple[int, Any]] = {}

    def choose(
        self,
        options: _library.Streaming,
        labels: Sequence[Label],
        pairs: Mapping[int, tuple[Any, Any]],
    ) -> Iterator[tuple[int, Step, bool]]:
        """Yields (key, step, whether the average contains a 0) for each item of `pairs`.

        A pair has a tensor's values after the last outer step, and their new average.
        """
        samples, extremes, are_nonzero = [], [], []
        ends = [0]  # the extremes of the nth tensor are extremes[ends[n] : ends[n + 1]]
        for key, (before, after) in pairs.items():
            arrays = importlib.import_module("torch" if is_tensor(after) else "numpy")
            if key not in self._known:
                self._known[key] = len(self._known), self._sample_positions(arrays, after)
            _, positions = self._known[key]
            samples += [before[positions], after[positions]]
            extremes += _extremes(after)
            # Subtract in batches, so that the temporary difference stays small.
            for [(_, begin, end)] in batches([(key, 0, len(after))]):
                extremes += _extremes(before[begin:end] - after[begin:end])
            ends.append(len(extremes))
            are_nonzero.append(after.all())
        if not pairs:
            return
        # Concatenate all summaries, so that one copy brings them to the host.
        parts = arrays.stack(extremes), arrays.stack(are_nonzero), arrays.hstack(samples)
        found = arrays.hstack(parts)
        found = found.cpu() if is_tensor(found) else found  # the only wait for a GPU
        numbers = found[: len(extremes) + len(pairs)].tolist()  # the extremes and are_nonzero
        address = address_of(found[len(numbers) :])  # of the next tensor's samples
        for n, (key, (_, after)) in enumerate(pairs.items()):
            name, is_untrained = labels[key] if labels else (str(key), False)
            number, positions = self._known[key]
            summary = TensorSummary(tensor=number, name=name.encode(), parameters=len(after))
            sample_bytes = _FLOAT_BYTES * len(positions)
            summary.before = address
            summary.after = address + sample_bytes
            address += 2 * sample_bytes
            summary.lowest, summary.highest, *moves = numbers[ends[n] : ends[n + 1]]
            summary.largest_move = math.nan if any(map(math.isnan, moves)) else max(map(abs, moves))
            summary.untrained = is_untrained
            step = Step()
            status = self._calls.weightmesh_outer_choose(self._outer, options, summary, step)
            if status != _library.OK:
                raise RuntimeError((step.warning or b"no memory for the outer step").decode())
            has_zero = not numbers[len(extremes) + n]
            yield key, step, has_zero

    def _sample_positions(self, arrays: Any, value: Any) -> Any:
        """The positions to sample, as an index for `value`. `arrays` is torch or numpy."""
        room = (c_uint64 * _SAMPLES_MAX)()
        positions = room[: self._calls.weightmesh_outer_places(len(value), room)]
        if is_tensor(value):
            return arrays.tensor(positions, device=value.device)
        return arrays.array(positions)


def _extremes(value: Any) -> Any:
    """The minimum and the maximum. They stay on the tensor's device."""
    return value.aminmax() if is_tensor(value) else (value.min(), value.max())
