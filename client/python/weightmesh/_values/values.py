"""Converts a state_dict to plain values, which load without running code, and back.

This defines what may go into a checkpoint or to another replica.

Plain values are None, bool, int, float, str, list, tuple, dict, and either tensors or NumPy arrays.
Any other supported value is stored as the nearest plain one: a Counter as a dict, or a NumPy scalar
as a number. So code that does not know weightmesh can use the result.

The table `types` records what the converted values were. Its key is the value's number in a
post-order walk: each container comes after its items, and each key before its value. For
example, {"a": {7}} becomes {"a": (7,)}. "a" has the number 0, and 7 the number 1, so `types` is
{2: ("set",)}.

PyTorch and NumPy are both optional, so this module imports them only for values that need them.

A writer calls `simplify` of one Simplifier for each value, and stores its `types` too. The reader
passes the results, in the same order, to `restore`.
"""

from __future__ import annotations

import collections
import copy
import itertools
import pathlib
import sys
from typing import TYPE_CHECKING, Any, Callable
from collections.abc import Hashable, Iterable, Iterator, Mapping

from .._base.types import Array

if TYPE_CHECKING:
    import torch
    from numpy.typing import NDArray
    from typing_extensions import TypeIs

# The NumPy dtypes, as in `dtype.str`, that every supported PyTorch has too.
_TENSOR_TYPES = {"|b1", "|u1", "|i1", "<i2", "<i4", "<i8", "<f2", "<f4", "<f8", "<c8", "<c16"}

# Rebuilds a value from its plain form, for the names in `types` that need neither library.
_MAKERS: dict[str, Callable[..., object]] = {
    "Counter": collections.Counter,
    "OrderedDict": collections.OrderedDict,
    "deque": collections.deque,
    "tuple": tuple,
    "set": set,
    "frozenset": frozenset,
    "range": lambda numbers: range(*numbers),
    "complex": lambda parts: complex(*parts),
    "bytes": lambda text: text.encode("latin-1"),
    "bytearray": lambda text: bytearray(text, "latin-1"),
    "Path": pathlib.Path,
}


def is_tensor(value: object) -> TypeIs[torch.Tensor]:
    """isinstance(value, torch.Tensor), without importing PyTorch."""
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].Tensor)


def is_array(value: object) -> TypeIs[NDArray[Any]]:
    """isinstance(value, numpy.ndarray), without importing NumPy."""
    return "numpy" in sys.modules and isinstance(value, sys.modules["numpy"].ndarray)


def address_of(array: Array) -> int:
    """The address of the first element of a tensor or a NumPy array."""
    return int(array.data_ptr() if is_tensor(array) else array.__array_interface__["data"][0])


def local_part(tensor: Any) -> Any:
    """This rank's shard of a DTensor, which needs no collectives. Other values stay as they are."""
    return getattr(tensor, "_local_tensor", tensor)


def tensors_in(value: object) -> Iterator[torch.Tensor]:
    """Yields the tensors in nested mappings and sequences."""
    if is_tensor(value):
        yield value
    elif isinstance(value, (Mapping, list, tuple, collections.deque)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from tensors_in(item)


class Simplifier:
    """Makes values plain, and collects their `types`.

    If `uses_torch` is True, arrays become tensors on the CPU. If it is False, tensors become
    arrays. If it is None, both stay as they are.

    With `copies` the result shares no memory with the value, with two exceptions: a DTensor
    outside the CPU is never copied, and no tensor is copied if `uses_torch` is None.
    """

    def __init__(self, uses_torch: bool | None, copies: bool = False) -> None:
        self.types: dict[int, tuple[Any, ...]] = {}
        self._uses_torch = uses_torch
        self._copies = copies
        self._copied: dict[int, object] = {}  # for deepcopy, which keeps tied weights tied
        self._numbers = itertools.count()  # numbers the values, for the keys of `types`
        self._on_cpu: dict[tuple[object, ...], torch.Tensor] = {}  # keeps tied weights tied
        self._originals: list[torch.Tensor] = []  # of those, so that no address is used again

    def simplify(self, value: object, path: str) -> Any:
        """Returns the plain form. Raises a TypeError that names an unsupported value by its `path`.

        A mapping loses each entry whose value is callable, such as a function, a class or a module.
        To restore such entries, the caller must first record them with a Split (objects.py).
        """
        plain, *kind = self._convert(value, path)
        number = next(self._numbers)
        if kind:
            self.types[number] = tuple(kind)
        return plain

    def _convert(self, value: Any, path: str) -> tuple[Any, ...]:
        """Returns the plain value, followed by its entry for `types` if it needs one."""
        if is_tensor(value):
            if self._uses_torch is None:
                return (value.detach(),)
            if self._uses_torch:
                return (self._to_cpu(value.detach()),)
            return self._to_cpu(value.detach()).numpy(), "torch.Tensor"
        numpy = sys.modules.get("numpy")
        if numpy is not None and isinstance(value, (numpy.ndarray, numpy.generic)):
            return self._convert_numpy(value, path)
        if value is None or isinstance(value, bool):
            return (value,)
        if isinstance(value, str):
            return (str.__str__(value),)  # str() would give an enum member's name
        if isinstance(value, (int, float)):
            return (int(value) if isinstance(value, int) else float(value),)
        if isinstance(value, Mapping):
            return self._convert_mapping(value, path)
        if isinstance(value, (list, tuple, set, frozenset, collections.deque)):
            return self._convert_collection(value, path)
        if isinstance(value, (bytes, bytearray)):
            return value.decode("latin-1"), "bytes" if isinstance(value, bytes) else "bytearray"
        if isinstance(value, complex):
            return self._simplify_all((value.real, value.imag), path), "complex"
        if isinstance(value, range):
            return self._simplify_all((value.start, value.stop, value.step), path), "range"
        if isinstance(value, pathlib.Path):
            return str(value), "Path"
        if _full_name(value) in ("torch.dtype", "torch.device"):
            return str(value), _full_name(value)
        if hasattr(value, "__array__") and hasattr(value, "dtype"):  # such as a JAX array
            return self._convert_numpy(value.__array__(), path)
        raise unfit(path, type(value).__name__)

    def _simplify_all(self, items: Iterable[object], path: str) -> tuple[object, ...]:
        return tuple(self.simplify(item, f"{path}[{k}]") for k, item in enumerate(items))

    def _convert_mapping(self, mapping: Mapping[Hashable, object], path: str) -> tuple[object, ...]:
        plain = {}
        for key, item in mapping.items():
            if not callable(item):
                plain_key = self.simplify(key, f"a key of {path}")
                # A plain key must still be hashable, and must not collide with another.
                if _may_hold_tensors(plain_key) or plain_key in plain:
                    raise unfit(f"a key of {path}", type(key).__name__)
                plain[plain_key] = self.simplify(item, f"{path}[{key!r}]")
        for kind in collections.Counter, collections.OrderedDict:
            if isinstance(mapping, kind):
                return plain, kind.__name__
        return (plain,)

    def _convert_collection(self, collection: Iterable[object], path: str) -> tuple[object, ...]:
        """A list, a deque or a tuple with tensors becomes a list, and all else a tuple."""
        items = self._simplify_all(collection, path)
        if isinstance(collection, list):
            return (list(items),)
        if isinstance(collection, collections.deque):
            return list(items), "deque", collection.maxlen
        if any(map(_may_hold_tensors, items)) and isinstance(collection, tuple):
            return list(items), "tuple"  # torch.distributed.checkpoint does not look into tuples
        if _full_name(collection) == "torch.Size":
            return items, "torch.Size"
        if isinstance(collection, tuple):
            return (items,)
        return items, "set" if isinstance(collection, set) else "frozenset"

    def _convert_numpy(self, value: Any, path: str) -> tuple[object, ...]:
        """A scalar becomes a Python value. For PyTorch an array becomes a tensor, or a tuple."""
        dtype = value.dtype
        # Whether Python has a type for its elements: strings, and numbers of up to 64 bits.
        is_simple = dtype.kind in "SU" or (dtype.kind in "biuf" and dtype.itemsize <= 8)
        if not is_simple and dtype.str not in _TENSOR_TYPES:
            raise unfit(path, f"NumPy value of type {dtype}")
        if not is_array(value):
            plain, *inner_kind = self._convert(value.item(), path)
            return plain, "numpy.generic", dtype.str, *inner_kind
        if not self._uses_torch:
            return (value.copy() if self._copies else value,)
        if dtype.str in _TENSOR_TYPES:
            plain = sys.modules["torch"].from_numpy(value.copy())
        else:
            plain = self._simplify_all(value.ravel().tolist(), path)
        return plain, "numpy.ndarray", dtype.str, value.shape

    def _to_cpu(self, tensor: torch.Tensor) -> torch.Tensor:
        """Brings a tensor to the CPU. Tied tensors stay tied, and DTensors stay in place."""
        if tensor.device.type == "cpu" and self._copies:
            torch = sys.modules["torch"]
            is_plain = type(tensor) is torch.Tensor and tensor.layout == torch.strided
            return copy.deepcopy(tensor, self._copied) if is_plain else tensor.clone()
        if tensor.device.type == "cpu" or hasattr(tensor, "placements"):
            return tensor
        # The address does not identify the values of a sparse tensor, of a wrapper subclass such as
        # torchao's (it is always 0), or of a view that conjugates or negates them.
        has_address = str(tensor.layout) == "torch.strided" and tensor.data_ptr() != 0
        if not has_address or tensor.is_conj() or tensor.is_neg():
            return tensor.cpu()
        key = tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride()
        if key not in self._on_cpu:
            self._on_cpu[key] = tensor.cpu()
            self._originals.append(tensor)
        return self._on_cpu[key]


def restore(values: list[object], types: Mapping[int, tuple[Any, ...]]) -> list[Any]:
    """The inverse of Simplifier. `values` are the results of all its calls, in their order."""
    numbers = itertools.count()

    def visit(value: object) -> object:
        if isinstance(value, dict):
            value = {visit(key): visit(item) for key, item in value.items()}
        elif isinstance(value, (list, tuple)):
            value = type(value)(map(visit, value))
        kind = types.get(next(numbers))
        return value if kind is None else make(value, *kind)

    return [visit(value) for value in values]


def torch_dtype(name: str) -> torch.dtype:
    """The dtype with this name, such as "torch.float32". The name may come from a peer."""
    import torch

    dtype = vars(torch)[name.rpartition(".")[2]]
    if not isinstance(dtype, torch.dtype):
        raise ValueError(f"{name} is no type of tensors")
    return dtype


def make(plain: Any, kind: str, *details: Any) -> object:
    """Rebuilds one value from its plain form and its entry in `types`."""
    if kind in _MAKERS:
        return _MAKERS[kind](plain, *details)
    if kind == "numpy.generic":
        import numpy

        dtype, *inner_kind = details
        item = make(plain, *inner_kind) if inner_kind else plain
        return numpy.array(item, dtype)[()]  # the index () gives a scalar
    if kind == "numpy.ndarray":
        import numpy

        dtype, shape = details
        return plain.numpy() if is_tensor(plain) else numpy.array(plain, dtype).reshape(shape)
    import torch

    makers: dict[str, Callable[[Any], object]] = {
        "torch.Tensor": torch.from_numpy,
        "torch.Size": torch.Size,
        "torch.device": torch.device,
        "torch.dtype": torch_dtype,
    }
    return makers[kind](plain)


def _may_hold_tensors(plain: object) -> bool:
    return isinstance(plain, (list, dict)) or is_tensor(plain) or is_array(plain)


def _full_name(value: object) -> str:
    return f"{type(value).__module__}.{type(value).__name__}"


def unfit(path: str, kind: str) -> TypeError:
    """The error for a value of an unsupported type."""
    return TypeError(
        f"neither a checkpoint nor another replica can get {path}, which is a {kind}. Let "
        "state_dict() return only numbers, strings, tensors, arrays, and containers of them"
    )
