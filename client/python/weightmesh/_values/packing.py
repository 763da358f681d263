"""Serializes named values, such as a state_dict, for a bulk transfer between machines.

Each *replica*, one copy of the model in training, offers its own values, and all end up with those
of one of them, the *winner*. A transfer (_native/transfer.py) consists of numbered *parts*, and
parts that are already equal are not sent. A hash of each value's name chooses its part, so all
replicas agree on the layout without talking.

A part is a sequence of values. Each value is an 8-byte length, a JSON text of that length
(encoding.py), and then the raw memory of its tensors, which the JSON calls "attached". A part is
read and written in *pieces*, which are views of that memory, so that it is never copied as a whole.

The user makes a Packed, passes its `parts()` to the transfer, and afterwards calls `received`.
`encode` turns a value into JSON, and calls `attach` for each tensor in it. `decode` reverses that.
"""

from __future__ import annotations

import ctypes
import hashlib
import json
import math
import mmap
import struct
import zlib
from typing import TYPE_CHECKING, Any
from collections.abc import Container, Iterator, Mapping, Sequence

from .._base.types import Array
from .._native.transfer import Parts, Pieces
from .encoding import decode, encode
from .objects import Split
from .values import address_of, is_tensor, local_part, torch_dtype

if TYPE_CHECKING:
    import torch
    from torch.distributed.device_mesh import DeviceMesh

# The name under which Mesh's `state` is sent. It has part 0 to itself, so that a receiver can skip
# it.
STATE = ""
# All replicas must use the same number. With this many parts most tensors have one of their own, so
# one changed tensor causes few others to be sent.
PARTS = 1024
_STATE_PART = 0
_LENGTH = struct.Struct("<Q")
_HUGE_BYTES_MIN = 4 << 20  # NumPy asks for huge pages from the same size on
_MADV_HUGEPAGE = 14  # Linux's number


class Packed:
    """One replica's values for a transfer, and the receiver of the winner's values.

    Tensors are read during the transfer. Those named in `may_change` are copied now instead.
    """

    def __init__(self, values: Mapping[str, object], may_change: Container[str] = ()) -> None:
        self._names = list(values)
        # Each has JSON texts and arrays.
        self._parts: list[list[memoryview | Array]] = [[] for _ in range(PARTS)]
        self._readers: dict[int, _Reader] = {}  # for each part that the winner sends
        for name in sorted(values):
            self._parts[_part_of(name)] += _pack(name, values[name], name in may_change)

    def parts(self, takes_state: bool = True) -> Parts:
        """The callbacks for the transfer. With `takes_state=False` the STATE part is skipped."""

        def sink(part: int, size: int) -> Pieces | None:
            """Where to put the winner's `part` of `size` bytes. None: skip it."""
            if part == _STATE_PART and not takes_state:
                return None
            self._readers[part] = _Reader(size)
            return self._readers[part].pieces

        sizes = [sum(map(_size, part)) for part in self._parts]
        return Parts(sizes, self._pieces, sink)

    def received(self, device_mesh: DeviceMesh | None = None) -> dict[str, Any]:
        """After a successful transfer, returns the winner's values in the parts that differed.

        A name that the winner lacks has the value None. Tensors are on the CPU.
        """
        values = {name: None for name in self._names if _part_of(name) in self._readers}
        while self._readers:
            _, reader = self._readers.popitem()
            values.update(reader.values(device_mesh))
        return values

    def _pieces(self, part: int) -> Pieces:
        """Yields the memory of our own `part`. Tensors are moved to the CPU one at a time."""
        for item in self._parts[part]:
            if isinstance(item, memoryview):
                yield item
            else:
                dense = _dense(item)  # the name keeps it alive while its memory is read
                yield _memory(dense)


class _Reader:
    """Receives one part directly into new arrays, so that its bytes are stored only once.

    It checks all sizes and dtypes, because it does not trust the sender.
    """

    def __init__(self, size: int) -> None:
        self._texts: list[object] = []
        self._arrays: list[Array] = []
        self.pieces = _read(size, self._texts, self._arrays)

    def values(self, device_mesh: DeviceMesh | None) -> list[Any]:
        """The received pairs [name, value]. Call it when the transfer has filled all pieces."""
        list(self.pieces)  # runs the generator to its end
        arrays = iter(self._arrays)
        return [decode(x, {"attached": lambda _: next(arrays)}, device_mesh) for x in self._texts]


def _read(left: int, texts: list[object], arrays: list[Array]) -> Pieces:
    """Yields the buffers for a part of `left` bytes, and appends its content to the two lists.

    The caller fills each buffer before it asks for the next, whose size depends on that content.
    """

    def consume(size: int) -> int:
        nonlocal left
        if not 0 <= size <= left:
            raise ValueError("another replica's state is cut short: give all the same release")
        left -= size
        return size

    while left:
        length = bytearray(consume(_LENGTH.size))
        yield memoryview(length)
        text = bytearray(consume(*_LENGTH.unpack(length)))
        yield memoryview(text)
        texts.append(json.loads(text))
        for for_torch, dtype, shape in _attached(texts[-1]):
            element_bytes = _size(_empty(for_torch, dtype, []))
            consume(math.prod(shape) * element_bytes)  # check the size before allocating it
            arrays.append(_empty(for_torch, dtype, shape))
            yield _memory(arrays[-1])


def _attached(node: object) -> Iterator[list[Any]]:
    """Yields `[is_tensor, dtype, shape]` for each array that a JSON text refers to, in order."""
    if not isinstance(node, list):
        return
    # The boolean tells a reference from a dict entry of the user's whose key is "attached".
    if node[:1] == ["attached"] and isinstance(node[-1], list) and isinstance(node[-1][0], bool):
        yield node[-1]
    for item in node:
        yield from _attached(item)


def _new_tensor(shape: Sequence[int], dtype: torch.dtype) -> torch.Tensor:
    """A CPU tensor on huge pages. With small pages, the page faults cost more than the copy."""
    import torch

    tensor = torch.empty(shape, dtype=dtype, device="cpu")
    if _size(tensor) >= _HUGE_BYTES_MIN:
        first = ctypes.c_void_p(address_of(tensor) // mmap.PAGESIZE * mmap.PAGESIZE)
        ctypes.CDLL(None).madvise(first, ctypes.c_size_t(_size(tensor)), _MADV_HUGEPAGE)
    return tensor


def _empty(for_torch: bool, name: str, shape: list[int]) -> Array:
    """An uninitialized tensor or NumPy array. `name` is its dtype, as the sender gave it."""
    array: Array
    if for_torch:
        array = _new_tensor(shape, torch_dtype(name))
    else:
        import numpy

        array = numpy.empty(shape, name)
    # Allow only numbers and strings. The bytes of an array of objects would be taken for pointers.
    is_unsafe = array.is_quantized if is_tensor(array) else array.dtype.kind not in "biufcSU"
    if is_unsafe:
        raise ValueError(f"another replica has sent an array of type {name}")
    return array


def fingerprint(value: object, samples: int) -> int:
    """A cheap hash that detects changes. It reads about `samples` elements of each array."""

    def attach(array: Array) -> list[int]:
        stride = (math.prod(array.shape) // samples) | 1  # odd, and so never 0
        sample = _dense(array.reshape(-1)[::stride])
        return [*array.shape, zlib.crc32(_memory(sample))]

    return hash(json.dumps(encode(value, "a value", attach)))


def checksum(value: object) -> str | None:
    """A hash of all bytes, dtypes and shapes, or None if the value cannot be encoded.

    Checkpoints store it, so its definition must not change.
    """

    def attach(array: Array) -> list[object]:
        dense = _dense(array)
        return [str(array.dtype), *array.shape, zlib.crc32(_memory(dense))]

    try:
        # Split removes functions and classes, and `local_part` takes this rank's shard of a
        # DTensor.
        text = json.dumps(encode(Split(local_part(value)).data, "a value", attach))
    except TypeError:
        return None
    return hashlib.sha256(text.encode()).hexdigest()[:16]


def _pack(name: str, value: object, may_change: bool) -> list[memoryview | Array]:
    """The items of one value within its part: its length and JSON text, and then its arrays."""
    arrays = []

    def attach(array: Array) -> list[object]:
        if may_change:
            array = _host_copy(array)
        arrays.append(array)
        dtype = str(array.dtype).rpartition(".")[2]  # without "torch."
        return [is_tensor(array), dtype, list(array.shape)]

    text = json.dumps(encode([name, value], name, attach)).encode()
    return [memoryview(_LENGTH.pack(len(text)) + text), *arrays]


def _host_copy(array: Array) -> Array:
    if is_tensor(array):
        return _new_tensor(array.shape, array.dtype).copy_(array.detach())
    return array.copy()


def _part_of(name: str) -> int:
    return _STATE_PART if name == STATE else 1 + zlib.crc32(name.encode()) % (PARTS - 1)


def _size(item: memoryview | Array) -> int:
    """The size in bytes of a tensor, an array or a memoryview."""
    return int(item.numel() * item.element_size() if is_tensor(item) else item.nbytes)


def _dense(array: Array) -> Array:
    """The tensor or array in contiguous CPU memory. It is copied only if necessary."""
    return array.cpu().resolve_conj().contiguous() if is_tensor(array) else array.ravel()


def _memory(dense: Array) -> memoryview:
    """The bytes of a contiguous CPU array, without a copy. The caller keeps the array alive."""
    if not _size(dense):
        return memoryview(bytearray())
    return memoryview((ctypes.c_ubyte * _size(dense)).from_address(address_of(dense))).cast("B")
