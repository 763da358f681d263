"""Binds src/api/bulk_functions.cc, which reduces tensors and moves the data of large collectives.

src/bulk/plan.h explains the terms. Ranks are counted within one call.
"""

from __future__ import annotations

import ctypes
import functools
import os
import struct
import weakref
from ctypes import POINTER, c_bool, c_char_p, c_size_t, c_uint32, c_uint64, c_void_p
from typing import Any, NamedTuple, Union
from collections.abc import Sequence

from .library import library

Buffer = Union[bytes, bytearray, memoryview]  # a memoryview must be writable

# As in bulk::Element and bulk::Operation, under the names that PyTorch gives them.
ELEMENTS = (
    *("bool", "uint8", "uint16", "uint32", "uint64", "int8", "int16", "int32", "int64"),
    *("float16", "bfloat16", "float32", "float64", "complex64", "complex128"),
)
OPERATIONS = "SUM", "AVG", "PRODUCT", "MIN", "MAX", "BAND", "BOR", "BXOR"
ADDRESS_BYTES = 32

_COUNT, _POINTERS = POINTER(c_uint64), POINTER(c_void_p)
_LIST = c_char_p, c_size_t
# The result and the arguments of each function, whose name begins with weightmesh_bulk_.
_FUNCTIONS: dict[str, tuple[Any, list[Any]]] = {
    "can_reduce": (c_bool, [c_char_p]),
    "reduce": (None, [c_char_p, POINTER(c_char_p), c_size_t, c_size_t, c_void_p]),
    "new": (c_void_p, []),
    "free": (None, [c_void_p]),
    "close": (None, [c_void_p]),
    "open": (c_char_p, [c_void_p, c_char_p, c_char_p]),
    "begin": (
        c_char_p,
        [c_void_p, c_uint64, *_LIST, *_LIST, c_char_p, c_uint32, c_void_p, _POINTERS],
    ),
    "run": (c_char_p, [c_void_p, c_uint32, _COUNT, _COUNT]),
}


@functools.cache
def _function(name: str) -> Any:
    function = getattr(library(), f"weightmesh_bulk_{name}")
    function.restype, function.argtypes = _FUNCTIONS[name]
    return function


def _address_of(buffer: Buffer) -> int | None:
    if isinstance(buffer, bytes):
        return ctypes.cast(c_char_p(buffer), c_void_p).value
    return ctypes.addressof(ctypes.c_char.from_buffer(buffer)) if buffer else None


class Reduction(NamedTuple):
    """An average is divided by the `present` ranks, and a sum is scaled up to the `expected`."""

    element: str  # one of ELEMENTS
    operation: str  # one of OPERATIONS
    expected: int = 1
    present: int = 1

    def encode(self) -> bytes:
        element, operation = ELEMENTS.index(self.element), OPERATIONS.index(self.operation)
        return struct.pack("<4Q", element, operation, self.present, self.expected)

    @property
    def is_possible(self) -> bool:
        return bool(_function("can_reduce")(self.encode()))

    def apply(self, operands: Sequence[bytes], result: bytearray | memoryview) -> None:
        """Reduces the operands, one from each present rank, in their order."""
        if any(len(each) != len(result) for each in operands):
            raise RuntimeError("the ranks of a group reduce tensors of different sizes")
        own = self._replace(present=len(operands)).encode()
        pointers = (c_char_p * len(operands))(*operands)
        _function("reduce")(own, pointers, len(operands), len(result), _address_of(result))


class Rank(NamedTuple):
    address: bytes  # of its window
    machine: int
    size: int  # of its data, in bytes


class Want(NamedTuple):
    reader: int
    source: int  # 0 for a reduction
    begin: int  # in bytes
    end: int


class Call(NamedTuple):
    """One collective, as all its ranks see it."""

    number: int
    ranks: Sequence[Rank]
    wants: Sequence[Want]
    reduction: Reduction | None


class WindowError(Exception):
    """The window has closed, and the text says why."""


class Window:
    """The memory that one rank shares with its daemon. It is kept from one call to the next."""

    def __init__(self) -> None:
        self._handle = _function("new")()
        weakref.finalize(self, _function("free"), self._handle).atexit = False

    def open(self, socket_path: str) -> bytes:
        """Returns the address under which other ranks reach this one."""
        address = ctypes.create_string_buffer(ADDRESS_BYTES)
        self._call("open", os.fsencode(socket_path), address)
        return address.raw

    def close(self) -> None:
        """Frees the memory, and ends the waits of other ranks for this one."""
        _function("close")(self._handle)

    def begin(self, call: Call, own: int, data: Buffer, results: Sequence[Buffer]) -> None:
        """`results` has room for this rank's wants, by source. Keep all buffers until the end."""
        ranks = b"".join(x.address + struct.pack("<2Q", x.machine, x.size) for x in call.ranks)
        wants = b"".join(struct.pack("<4Q", *each) for each in call.wants)
        reduction = call.reduction and call.reduction._replace(present=len(call.ranks)).encode()
        pointers = (c_void_p * len(call.ranks))(*map(_address_of, results))
        lists = ranks, len(call.ranks), wants, len(call.wants)
        self._call("begin", call.number, *lists, reduction, own, _address_of(data), pointers)

    def run(self, seconds: float) -> tuple[int, int]:
        """Works for about that long. Returns the bytes that are done, and all that are due."""
        done, total = c_uint64(), c_uint64()
        self._call("run", int(1e3 * seconds), done, total)
        return done.value, total.value

    def _call(self, name: str, *arguments: object) -> None:
        if (reason := _function(name)(self._handle, *arguments)) is not None:
            raise WindowError(reason.decode(errors="replace"))
