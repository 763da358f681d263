"""Separates the functions and classes in a state_dict from its data, and puts them back.

A state_dict goes into checkpoints and to other machines. It may contain code: a lambda, an enum, a
named tuple or a Tensor subclass. Code is never stored or sent, because loading it would need
pickle. `Split` replaces it by plain data, and writes a *note* for each replacement. `CodeRestorer`
rebuilds the value, using the code that the loading process has itself. Notes are stored next to the
data, so the data is usable without them.

A note is `[kind, qualified name, *details]`. Its key is the *path* of the value within the
state_dict, such as "['groups'][0]". The kinds are:

- "enum": the data is the member's value if the detail is True, and otherwise its name.
- "function": any callable. The detail has its plain attributes, and the data is None.
- "named tuple", "container", "defaultdict": the data is the plain tuple, list or dict.
- "tensor": a Tensor subclass. The detail has its plain attributes.
- "wrapper": a Tensor subclass that wraps other tensors. The details are its shape and stride.
- "gaps": the details are [position, key] of each function that was removed from a dict.

For example, {"lr": 0.1, "rule": abs} has the data {"lr": 0.1}, and these notes:

    {"['rule']": ["function", "builtins.abs", {}], " (its functions)": ["gaps", "", [1, "rule"]]}

The writer makes a Split. The loader makes a CodeRestorer from its own state_dict, and calls `join`.
`lacks` lets the writer find out in advance what a loader would miss.
"""

from __future__ import annotations

import collections
import enum
import functools
import inspect
import sys
from typing import Any
from collections.abc import Hashable, Iterable, Mapping

from .values import is_array, is_tensor

_SCALARS = (type(None), bool, int, float, str, bytes)
_SETS = (set, frozenset)
_COLLECTIONS = (list, tuple, collections.deque, *_SETS)
_MAPPINGS = (collections.Counter, collections.OrderedDict, dict)
# The known factories of a defaultdict.
_FACTORIES = (int, float, bool, str, *_COLLECTIONS, *_MAPPINGS)
# Suffixes of paths: for a note about a dict's key, and for the list of its removed functions.
_KEY, _GAPS = " (the key)", " (its functions)"


class Split:
    """Splits `value` into `data`, `notes` and `code`. The last two are keyed by path.

    `data` shares its tensors with `value`. With `keeps_tensors`, Tensor subclasses stay as they
    are.
    """

    def __init__(self, value: object, keeps_tensors: bool = False) -> None:
        self.notes: dict[str, list[Any]] = {}
        self.code: dict[str, object] = {}
        self._keeps_tensors = keeps_tensors
        self.data = self._visit(value, "")

    def _note(self, path: str, kind: str, code: object, *details: object) -> None:
        self.notes[path] = [kind, _name(code), *details]
        self.code[path] = code

    def _visit(self, value: Any, path: str) -> Any:
        """Returns `value` without code. What it cannot split stays, for values.py to refuse."""
        kind = type(value)
        if kind in _SCALARS or _name(kind) == "torch.Size":
            return value
        if is_tensor(value):
            return value if self._keeps_tensors else self._visit_tensor(value, path)
        if isinstance(value, enum.Enum):
            by_value = type(value.value) in _SCALARS
            self._note(path, "enum", kind, by_value)
            return value.value if by_value else value.name
        if _is_function(value):
            self._note(path, "function", value, _attributes(value))
            return None
        if isinstance(value, Mapping):
            return self._visit_mapping(value, path)
        base = next((each for each in _COLLECTIONS if isinstance(value, each)), None)
        if base is None or (base in _SETS and any(map(_is_function, value))):
            return value
        if kind is not base:
            self._note(path, "named tuple" if hasattr(kind, "_fields") else "container", kind)
        items = [self._visit(item, item_path) for item, item_path in _items(value, path)]
        return _like(value, base, items)

    def _visit_mapping(self, mapping: Mapping[Hashable, object], path: str) -> object:
        """Returns a plain dict. Entries whose value is a function are left out, as "gaps"."""
        base = next((each for each in _MAPPINGS if isinstance(mapping, each)), dict)
        if type(mapping) is collections.defaultdict:
            self._note(path, "defaultdict", mapping.default_factory or type(None))
        elif type(mapping) is not base:
            self._note(path, "container", type(mapping))
        keys = [Split(key, keeps_tensors=True).data for key in mapping]
        have_keys_collided = len(set(keys)) < len(keys)
        if have_keys_collided or any(map(_is_function, mapping)):
            return mapping  # values.py will raise an error that names the key
        data: Any = base()
        for position, (key, (own_key, item)) in enumerate(zip(keys, mapping.items())):
            self._visit(own_key, f"{path}[{key!r}]{_KEY}")  # only for its notes
            data[key] = self._visit(item, f"{path}[{key!r}]")
            if _is_function(item):
                del data[key]
                self.notes.setdefault(path + _GAPS, ["gaps", ""]).append([position, key])
        return data

    def _visit_tensor(self, tensor: Any, path: str) -> object:
        """Replaces a Tensor subclass by plain tensors, if it can be rebuilt. DTensors stay."""
        torch, kind = sys.modules["torch"], type(tensor)
        if kind in (torch.Tensor, torch.nn.Parameter) or hasattr(tensor, "placements"):
            return tensor
        if hasattr(kind, "__tensor_flatten__"):  # a wrapper around other tensors, as in torchao
            names, context = tensor.__tensor_flatten__()
            if not _is_data(Split(context).data):
                return tensor
            self._note(path, "wrapper", kind, list(tensor.shape), list(tensor.stride()))
            return self._visit([{name: getattr(tensor, name) for name in names}, context], path)
        if inspect.ismethod(kind.__torch_dispatch__):  # its real values may be anywhere
            return tensor
        self._note(path, "tensor", kind, _attributes(tensor))
        return tensor.as_subclass(torch.Tensor)


class CodeRestorer:
    """Undoes a Split with the code in `own`, this process's version of the same state_dict."""

    def __init__(self, own: object, keeps_tensors: bool = False) -> None:
        split = Split(own, keeps_tensors)
        self.has_code = bool(split.code)
        self._by_name: dict[tuple[str, str], object] = {}  # a cache, by kind and qualified name
        self._by_kind: dict[str, dict[str, object]] = {}  # our own code, by kind and path
        for path, code in split.code.items():
            kind = split.notes[path][0]
            self._by_kind.setdefault(kind, {})[path] = code
        self.faults: list[str] = []  # descriptions of what `join` could not restore
        # Data without notes is taken to have the functions and classes of `own`.
        self._own_notes: dict[str, list[Any]] = {}
        for path, note in split.notes.items():
            kind, name, *_ = note
            if kind == "function":
                self._own_notes[path] = [kind, name, {}]  # there are no attributes to restore
            elif kind not in ("tensor", "wrapper"):
                self._own_notes[path] = note

    def lacks(self, later: Split) -> list[str]:
        """Describes the code in a `later` Split that `join` would not be able to restore."""
        lacking = []
        for path, code in later.code.items():
            kind, name, *_ = later.notes[path]
            if _identity(self._find(path, kind, name)) != _identity(code):
                lacking.append(_describe(path, later.notes[path]))
        return lacking

    def join(self, data: Any, notes: Mapping[str, list[Any]] | None, path: str = "") -> Any:
        """Returns `data` with its code put back. Callable objects get their saved attributes."""
        notes = self._own_notes if notes is None else notes
        if not notes:
            return data
        if isinstance(data, dict):
            pairs, joined = list(data.items()), type(data)()
            # Put the removed functions' keys back, each with None as its data.
            for position, key in notes.get(path + _GAPS, ())[2:]:  # after the kind and the name
                if key not in data:
                    pairs.insert(position, (key, None))
            for key, item in pairs:
                item = self.join(item, notes, f"{path}[{key!r}]")
                if key in data or item is not None:  # a function that we lack stays out
                    joined[self.join(key, notes, f"{path}[{key!r}]{_KEY}")] = item
            data = joined
        elif type(data) in _COLLECTIONS:
            items = [self.join(item, notes, inner) for item, inner in _items(data, path)]
            data = _like(data, type(data), items)
        if path not in notes:
            return data
        kind, name, *details = notes[path]
        try:
            return _make(data, kind, self._find(path, kind, name), *details)
        except (TypeError, ValueError, LookupError):
            # Our own notes are only a guess about the data, so a mismatch with them is no fault.
            if notes is not self._own_notes:
                self.faults.append(_describe(path, notes[path]))
            return data

    def _find(self, path: str, kind: str, name: str) -> object:
        """Looks up code by its name, among our own value's code and the loaded data classes.

        It never imports anything, so a name in a file or from a peer cannot select arbitrary code.
        """
        own = self._by_kind.get(kind, {})
        if path in own and _name(own[path]) == name:
            return own[path]
        if (kind, name) not in self._by_name:
            others: list[type] = [type(None), *_FACTORIES] if kind == "defaultdict" else []
            if kind in ("named tuple", "enum"):
                others = _subclasses(enum.Enum if kind == "enum" else tuple)
            elif kind in ("tensor", "wrapper"):
                others = _subclasses(sys.modules["torch"].Tensor)
            for code in (*others, *own.values()):
                self._by_name[kind, _name(code)] = code
        return self._by_name.get((kind, name), own.get(path))  # the script may have renamed it


def _make(data: Any, kind: str, code: Any, *details: Any) -> object:
    """Rebuilds one value from its data and its note. Raises if they do not fit `code`."""
    if code is None:
        raise LookupError(kind)
    if kind == "enum":
        (is_by_value, *_) = details
        return code(data) if is_by_value else code[data]
    if kind == "named tuple" and len(data) == len(getattr(code, "_fields", ())):
        return tuple.__new__(code, data)
    if kind == "defaultdict":
        return collections.defaultdict(None if code is type(None) else code, data)
    if kind == "container" and len(container := code(data)) == len(data):
        return container
    if kind == "wrapper":
        return code.__tensor_unflatten__(*data, *map(tuple, details))
    if kind == "tensor" or (kind == "function" and data is None):
        made = code if data is None else data.as_subclass(code)
        attributes = details[0] if _has_attributes(made) else {}
        for name, value in attributes.items():
            own = getattr(made, name, None)
            if _is_data(own):  # never overwrite a method or another object
                are_tensors = is_tensor(own) and is_tensor(value)
                vars(made)[name] = value.to(own) if are_tensors else value
        return made
    raise ValueError(kind)


def _is_function(value: object) -> bool:
    return callable(value) and not isinstance(value, enum.Enum)


def _has_attributes(value: object) -> bool:
    """Whether it is an object whose attributes are saved. An nn.Module's are saved elsewhere."""
    is_code = inspect.isroutine(value) or inspect.isclass(value) or hasattr(value, "named_modules")
    return hasattr(value, "__dict__") and not is_code


def _attributes(value: object) -> dict[str, object]:
    """Those attributes of a callable object or a tensor that are plain data."""
    attributes = vars(value) if _has_attributes(value) else {}
    return {name: item for name, item in attributes.items() if _is_data(item)}


def _is_data(value: Any) -> bool:
    """Whether the value consists only of numbers, strings, plain arrays and plain containers."""
    if type(value) in (*_MAPPINGS, *_COLLECTIONS):
        return all(map(_is_data, value.items() if isinstance(value, dict) else value))
    numpy_scalar = getattr(sys.modules.get("numpy"), "generic", ())
    if is_array(value) or isinstance(value, numpy_scalar):
        return value.dtype.kind in "biuf"  # booleans, integers and floats
    of_torch = "torch.Tensor", "torch.Size", "torch.dtype"
    return type(value) in _SCALARS or _name(type(value)) in of_torch


def _items(collection: Iterable[object], path: str) -> list[tuple[object, str]]:
    """Pairs of item and path. A set's order differs between processes, so its paths use values."""
    if isinstance(collection, _SETS):
        return [(item, f"{path}[{Split(item).data!r}]") for item in collection]
    return [(item, f"{path}[{k}]") for k, item in enumerate(collection)]


def _like(collection: Any, base: type, items: list[object]) -> object:
    """A collection of type `base` with these items. A deque keeps its `maxlen`."""
    return base(items, collection.maxlen) if base is collections.deque else base(items)


def _name(code: Any) -> str:
    """The qualified name of a function or class, or of an instance's class."""
    if isinstance(code, functools.partial):
        return _name(code.func)
    named = code if hasattr(code, "__qualname__") else type(code)
    # A process that multiprocessing has spawned knows the script by another name.
    module = str(getattr(named, "__module__", "")).replace("__mp_main__", "__main__")
    return f"{module}.{named.__qualname__}"


def _identity(code: object) -> object:
    """A key that is equal for equivalent code, even if state_dict() creates it in each call."""
    if isinstance(code, functools.partial):
        arguments = *code.args, *code.keywords.values()
        return _identity(code.func), [each for each in arguments if type(each) in _SCALARS]
    return getattr(code, "__code__", None) or (code is not None and _name(code))


def _subclasses(base: type) -> list[type]:
    """`base` and all classes below it that this process has defined."""
    kinds = [base]
    for kind in kinds:  # the list grows meanwhile
        kinds += kind.__subclasses__()
    return kinds


def _describe(path: str, note: list[object]) -> str:
    kind, name, *_ = note
    return f"{path} ({kind} {name})"
