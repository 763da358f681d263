"""Loads the state of a PyTorch optimizer exactly, and into its existing tensors.

That is needed when a script resumes from a checkpoint, or takes over another machine's state in the
middle of its training. Optimizer.load_state_dict does neither. It casts state to the dtype of its
parameter, which ruins 8-bit moments and float32 master weights. It rebuilds containers and strings,
and copies callable objects. It also replaces all tensors, which breaks CUDA graphs and compiled
steps. The functions here call it, and then repair those effects.

A state is stored without its functions and classes. objects.py *splits* those off, and describes
them in *notes*, a dict that is stored next to the state. This module adds one note of its own.

A caller stores `note_types` with the state. To load it, it calls `load_optimizer` within
`keeping_tensors`. `local_part` gives this rank's shard of a DTensor, and `is_plain_tensor` says
that a tensor is dense and has memory of its own.
"""

from __future__ import annotations

import collections
import contextlib
import sys
from typing import TYPE_CHECKING, Any
from collections.abc import Iterator, Mapping

from .._values.encoding import is_plain_tensor
from .._values.values import is_array, is_tensor, local_part, tensors_in

if TYPE_CHECKING:
    import torch
    from typing_extensions import TypeGuard

_TYPES = "types of parameters"  # the key of that note


def is_optimizer(part: object, state: Any) -> bool:
    """Whether `part` is an optimizer, and `state` has the usual form of its state_dict."""
    has_form = isinstance(state, dict) and "param_groups" in state
    return has_form and isinstance(state.get("state"), dict) and _has_groups(part)


def note_types(
    optimizer: torch.optim.Optimizer, state: Mapping[str, Any]
) -> dict[str, dict[int, str]]:
    """Returns notes with the dtype of each parameter whose state has a different dtype.

    With it, `load_optimizer` can tell whether that difference is still intended.
    """
    types = {}
    for number, parameter in _numbered(optimizer, state):
        values = [value for key, value in optimizer.state[parameter].items() if key != "step"]
        if any(tensor.dtype != parameter.dtype for tensor in tensors_in(values)):
            types[number] = str(parameter.dtype)
    return {_TYPES: types} if types else {}


def load_optimizer(
    optimizer: torch.optim.Optimizer,
    data: dict[str, Any],
    state: dict[str, Any],
    notes: Mapping[str, Any],
) -> None:
    """Loads `state`. `data` is the same state without its functions and classes."""
    groups = [dict(group) for group in data["param_groups"]]
    default = sys.modules["torch"].optim.Optimizer.load_state_dict
    has_default_load = type(optimizer).load_state_dict is default
    # An overridden load_state_dict may need the arrays and strings, so it gets them.
    plain = _plain(state["state"], hides=has_default_load)
    optimizer.load_state_dict({**state, "state": plain, "param_groups": groups})
    # PyTorch copies the groups, so their functions and classes are put in only now.
    for k, (group, saved) in enumerate(zip(optimizer.param_groups, state["param_groups"])):
        for key, value in saved.items():
            if _has_code(value, groups[k].get(key)):
                group[key] = value
    for number, parameter in _numbered(optimizer, state):
        # If the parameter's dtype has changed, the script resumes in another precision. Then
        # PyTorch's cast is right.
        keeps_types = notes.get(_TYPES, {}).get(number) == str(parameter.dtype)
        loaded, saved = optimizer.state[parameter], state["state"][number]
        optimizer.state[parameter] = _exact(loaded, saved, keeps_types)


@contextlib.contextmanager
def keeping_tensors(part: object) -> Iterator[None]:
    """Surrounds a load. Afterwards the optimizers in `part` use their old tensors again.

    The new values are copied into them, because a CUDA graph or a compiled step has their
    addresses.
    """
    # `part` may be an optimizer, or hold some: directly, or in a list or dict.
    inside = [part]
    for value in getattr(part, "__dict__", {}).values():
        value = list(value.values()) if isinstance(value, dict) else value
        inside += value if isinstance(value, (list, tuple)) else [value]
    optimizers = list(filter(_has_groups, inside))
    before = [_plain([each.param_groups, each.state]) for each in optimizers]
    yield
    for optimizer, old in zip(optimizers, before):
        # State may be a view of its parameter, which must not be overwritten.
        parameters = [local_part(x) for group in optimizer.param_groups for x in group["params"]]
        protected = {each.data_ptr() for each in parameters if is_plain_tensor(each)}
        _refill(old, [optimizer.param_groups, optimizer.state], protected)


def _has_groups(part: object) -> TypeGuard[torch.optim.Optimizer]:
    """Whether it is a torch.optim.Optimizer with the usual `param_groups` and `state`."""
    is_one = "torch" in sys.modules and isinstance(part, sys.modules["torch"].optim.Optimizer)
    return is_one and hasattr(part, "param_groups") and isinstance(getattr(part, "state", 0), dict)


def _numbered(
    optimizer: torch.optim.Optimizer, state: Mapping[str, Any]
) -> Iterator[tuple[int, torch.Tensor]]:
    """Yields (key in state["state"], parameter) for each parameter that has state."""
    for saved, group in zip(state["param_groups"], optimizer.param_groups):
        for number, parameter in zip(saved.get("params", ()), group["params"]):
            if isinstance(state["state"].get(number), dict) and parameter in optimizer.state:
                yield number, parameter


def _has_code(value: Any, data: Any) -> bool:
    """Whether `value` differs in structure from `data`, its copy without functions and classes."""
    if type(value) is not type(data):
        return True
    if isinstance(value, dict):
        value, data = list(value.items()), list(data.items())
    if isinstance(value, (list, tuple, set, frozenset, collections.deque)):
        return len(value) != len(data) or any(map(_has_code, value, data))
    return False


def _plain(value: object, hides: bool = False) -> object:
    """Copies the containers as plain ones, because PyTorch fails to rebuild a named tuple.

    It also fails on NumPy arrays and on subclasses of str. With `hides` these become None, and
    `_exact` puts them back.
    """
    if isinstance(value, dict):
        return {key: _plain(item, hides) for key, item in value.items()}
    if isinstance(value, (list, tuple)):
        kind = list if isinstance(value, list) else tuple
        return kind(_plain(item, hides) for item in value)
    is_str_subclass = isinstance(value, str) and type(value) is not str
    return None if hides and (is_array(value) or is_str_subclass) else value


def _exact(loaded: Any, saved: Any, keeps_types: bool) -> object:
    """Restores the `saved` dtypes and containers in the state that PyTorch has `loaded`.

    It keeps the devices, and anything that the optimizer has converted on purpose.
    """
    if is_tensor(saved) and is_tensor(loaded):
        is_cast = loaded.dtype != saved.dtype and loaded.shape == saved.shape
        return saved.to(loaded.device) if is_cast and keeps_types else loaded
    if isinstance(saved, dict) and isinstance(loaded, dict):
        items = {key: _exact(item, saved.get(key), keeps_types) for key, item in loaded.items()}
        result = loaded if type(saved) is dict else saved  # a subclass of dict is kept
        for key, item in items.items():
            result[key] = item
        return result
    if _are_parallel(saved, loaded):
        return _with_items(saved, [_exact(*pair, keeps_types) for pair in zip(loaded, saved)])
    # PyTorch garbles a string, and None may be a value that `_plain` has hidden.
    return saved if isinstance(saved, str) or loaded is None else loaded


def _refill(old: Any, new: Any, protected: set[int]) -> Any:
    """Returns `new`, with its values moved into the tensors of `old` wherever those fit.

    `protected` has the addresses that must not be overwritten: those of parameters, and those that
    this call has filled already.
    """
    if isinstance(old, dict) and isinstance(new, dict):
        for key in new.keys() & old.keys():
            new[key] = _refill(old[key], new[key], protected)
    elif _are_parallel(old, new):
        return _with_items(new, [_refill(*pair, protected) for pair in zip(old, new)])
    elif is_tensor(old) and old is not new:
        # The state may have a plain number where the optimizer has a tensor, as for `step` or `lr`.
        if isinstance(new, (int, float)) and old.numel() == 1 and old.is_floating_point():
            new = old.new_full(old.shape, new)
        if is_tensor(new) and _fits(local_part(old), local_part(new)):
            target, source = local_part(old).detach(), local_part(new).detach()
            if target.data_ptr() in protected:  # groups may share a learning rate tensor
                return old if target.equal(source.to(target)) else new.to(old.device)
            protected.add(target.data_ptr())
            with sys.modules["torch"].inference_mode(target.is_inference()):
                target.copy_(source)
            return old
    return new


def _fits(old: torch.Tensor, new: torch.Tensor) -> bool:
    """Whether `new` can be copied into `old` in place."""
    is_float_scalar = not old.shape and old.is_floating_point()  # its dtype does not matter
    is_like = old.shape == new.shape and (old.dtype == new.dtype or is_float_scalar)
    if not (is_like and is_plain_tensor(old) and is_plain_tensor(new)):
        return False
    return 0 not in old.stride()  # the elements of an expanded tensor share their memory


def _are_parallel(first: object, second: object) -> bool:
    """Whether both are sequences of the same length."""
    kinds = list, tuple, collections.deque
    return isinstance(first, kinds) and isinstance(second, kinds) and len(first) == len(second)


def _with_items(sequence: Any, items: list[object]) -> object:
    """Gives a sequence these items: in place if it is mutable, and otherwise as a new tuple."""
    if all(old is new for old, new in zip(sequence, items)):
        return sequence
    if isinstance(sequence, tuple):
        return getattr(sequence, "_make", tuple)(items)
    sequence.clear()
    sequence.extend(items)
    return sequence
