"""Binds src/api/memory_functions.cc, which joins thousands of small pieces of memory at once."""

from __future__ import annotations

import array
import ctypes
import functools
import itertools
from typing import Callable
from collections.abc import Iterable

from .library import library


@functools.cache
def _join() -> Callable[[int, int, object], None]:
    # It keeps the GIL, so that no other thread can free the memory meanwhile.
    prototype = ctypes.PYFUNCTYPE(None, ctypes.c_void_p, ctypes.c_size_t, ctypes.c_void_p)
    return prototype(("weightmesh_join_pieces", library()))


class Pieces:
    """Each piece is an address and a size in bytes. The caller must keep that memory alive."""

    def __init__(self, pieces: Iterable[tuple[int, int]]) -> None:
        self._table = array.array("Q", itertools.chain.from_iterable(pieces))
        self._bytes = sum(self._table[1::2])

    def copy_to(self, address: int) -> None:
        _join()(self._table.buffer_info()[0], len(self._table) // 2, address)

    def read(self) -> bytearray:
        """Returns a copy of their present contents. There must be at least one byte."""
        joined = bytearray(self._bytes)
        self.copy_to(ctypes.addressof(ctypes.c_char.from_buffer(joined)))
        return joined
