"""Named values as the parts of a transfer, and back.

A name decides the part. A part is a row of values, and each value is the length of its JSON text
(encoding.py), that text, and the memory of its tensors.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import math
import struct
import zlib
from typing import Any, Container, Iterator, Mapping

from .._native import library as _library
from .._native.transfer import Transfer
from .encoding import decode, encode
from .objects import Split
from .values import address_of, is_tensor, local_part, torch_dtype

# The name of the value that has a part to itself, so that a replica can do without it.
STATE = ""
_PARTS = 1024
_LENGTH = struct.Struct("<Q")


class Packed:
    """Values that are ready for a transfer. Those named in `may_change` are copied at once."""

    def __init__(self, values: Mapping[str, Any], may_change: Container[str] = ()) -> None:
        self._names = list(values)
        self._parts: list[list[Any]] = [[] for _ in range(_PARTS)]  # texts and arrays
        for name in sorted(values):
            self._parts[_part_of(name)] += _pack(name, values[name], name in may_change)

    def transfer(
        self,
        meeting: Transfer,
        options: _library.Options,
        device_mesh: Any = None,
        takes_state: bool = True,
    ) -> dict[str, Any]:
        """The winner's values in the parts that differ here; None for a name that it lacks.
        Tensors are on the CPU. Raises TransferError."""
        sizes = [sum(map(_size, part)) for part in self._parts]
        parts = meeting.run(options, sizes, self._pieces, lambda part: takes_state or part > 0)
        received = {name: None for name in self._names if _part_of(name) in parts}
        while parts:
            reader = _Reader(parts.popitem()[1])
            while reader.rest:
                (length,) = _LENGTH.unpack(reader.take(_LENGTH.size))
                text = json.loads(bytes(reader.take(length)))
                received.update([decode(text, {"attached": reader.take_array}, device_mesh)])
        return received

    def _pieces(self, part: int) -> Iterator[memoryview]:
        """Each piece is valid until the next one is asked for."""
        for item in self._parts[part]:
            if isinstance(item, memoryview):
                yield item
            else:
                dense = _dense(item)
                yield _memory(dense)


class _Reader:
    """Goes through the bytes of another replica, which it does not trust."""

    def __init__(self, data: bytearray) -> None:
        self.rest = memoryview(data)

    def take(self, size: int) -> memoryview:
        if not 0 <= size <= len(self.rest):
            raise ValueError("another replica's state is cut short: give all the same release")
        taken, self.rest = self.rest[:size], self.rest[size:]
        return taken

    def take_array(self, description: list[Any]) -> Any:
        for_torch, name, shape = description
        array: Any
        if for_torch:
            import torch

            one = torch.empty(0, dtype=torch_dtype(name), device="cpu")
            is_numbers = not one.is_quantized
            data = self.take(math.prod(shape) * one.element_size())
            array = one.new_empty(shape)
        else:
            import numpy

            dtype = numpy.dtype(name)
            is_numbers, data = dtype.kind in "biufcSU", self.take(math.prod(shape) * dtype.itemsize)
            array = numpy.empty(shape, dtype)
        if not is_numbers:  # the bytes of objects would be addresses
            raise ValueError(f"another replica has sent an array of type {name}")
        _memory(array)[:] = data
        return array


def fingerprint(value: Any, samples: int) -> int:
    """Changes when the value does. It reads about so many elements of each array, evenly spread."""

    def attach(array: Any) -> list[Any]:
        sample = _dense(array.reshape(-1)[:: math.prod(array.shape) // samples | 1])
        return [*array.shape, zlib.crc32(_memory(sample))]

    return hash(json.dumps(encode(value, "a value", attach)))


def checksum(value: Any) -> str | None:
    """Of all bytes, types and shapes; None if they cannot be read. Checkpoints hold it."""

    def attach(array: Any) -> list[Any]:
        dense = _dense(array)
        return [str(array.dtype), *array.shape, zlib.crc32(_memory(dense))]

    try:
        text = json.dumps(encode(Split(local_part(value)).data, "a value", attach))
    except TypeError:
        return None
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _pack(name: str, value: Any, may_change: bool) -> list[Any]:
    arrays = []

    def attach(array: Any) -> list[Any]:
        if may_change:
            array = array.to("cpu", copy=True) if is_tensor(array) else array.copy()
        arrays.append(array)
        return [is_tensor(array), str(array.dtype).rpartition(".")[2], list(array.shape)]

    text = json.dumps(encode([name, value], name, attach)).encode()
    return [memoryview(_LENGTH.pack(len(text)) + text), *arrays]


def _part_of(name: str) -> int:
    return 0 if name == STATE else 1 + zlib.crc32(name.encode()) % (_PARTS - 1)


def _size(item: Any) -> int:
    return int(item.numel() * item.element_size() if is_tensor(item) else item.nbytes)


def _dense(array: Any) -> Any:
    return array.cpu().resolve_conj().contiguous() if is_tensor(array) else array.ravel()


def _memory(dense: Any) -> memoryview:
    """Valid as long as the array lives."""
    if not _size(dense):
        return memoryview(bytearray())
    return memoryview((ctypes.c_ubyte * _size(dense)).from_address(address_of(dense))).cast("B")
