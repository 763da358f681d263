"""Values with large tensors as bytes and back: JSON (encoding.py), then the tensors' memory."""

from __future__ import annotations

import ctypes
import json
import struct
import zlib
from typing import Any, Iterator

from .encoding import decode, encode
from .values import is_tensor, torch_dtype

_LENGTH = struct.Struct("<Q")


class Packed:
    """A value, ready to be written. With `is_snapshot` it may change meanwhile; that costs a copy.

    Raises TypeError if the value cannot be sent.
    """

    def __init__(self, value: Any, is_snapshot: bool) -> None:
        self._arrays: list[Any] = []
        self._is_snapshot = is_snapshot
        self._text = json.dumps(encode(value, "a value", self._attach)).encode()
        self.size = _LENGTH.size + len(self._text) + sum(map(_size, self._arrays))

    def _attach(self, array: Any) -> list[Any]:
        if is_tensor(array):
            array = array.detach().to("cpu", copy=True) if self._is_snapshot else array.detach()
        elif self._is_snapshot:
            array = array.copy()
        self._arrays.append(array)
        return [is_tensor(array), str(array.dtype).rpartition(".")[2], list(array.shape)]

    def pieces(self) -> Iterator[memoryview]:
        """The bytes. Each piece is valid until the next one is asked for."""
        yield memoryview(_LENGTH.pack(len(self._text)) + self._text)
        for array in self._arrays:
            if is_tensor(array):
                dense = array.cpu().resolve_conj().contiguous()
            else:
                dense = array if array.flags.c_contiguous else array.copy()
            yield _memory(dense)

    def checksum(self, before: int) -> int:
        for piece in self.pieces():
            before = zlib.crc32(piece, before)
        return before


def unpack(data: memoryview, device_mesh: Any) -> tuple[Any, memoryview]:
    """The value at the beginning of `data`, and the bytes behind it. Tensors are on the CPU."""
    end = _LENGTH.size + _LENGTH.unpack_from(data)[0]
    encoded = json.loads(bytes(data[_LENGTH.size : end]))

    def detach(description: list[Any]) -> Any:
        nonlocal end
        for_torch, dtype, shape = description
        array: Any
        if for_torch:
            import torch

            array = torch.empty(shape, dtype=torch_dtype(dtype), device="cpu")
        else:
            import numpy

            array = numpy.empty(shape, dtype)
            if array.dtype.hasobject:
                raise ValueError("an array of objects cannot be received")
        _memory(array)[:] = data[end : end + _size(array)]
        end += _size(array)
        return array

    value = decode(encoded, detach, device_mesh)
    return value, data[end:]


def _size(array: Any) -> int:
    return int(array.numel() * array.element_size() if is_tensor(array) else array.nbytes)


def _memory(dense: Any) -> memoryview:
    """Valid as long as the array lives."""
    if not _size(dense):
        return memoryview(bytearray())
    address = dense.data_ptr() if is_tensor(dense) else dense.__array_interface__["data"][0]
    return memoryview((ctypes.c_ubyte * _size(dense)).from_address(address)).cast("B")
