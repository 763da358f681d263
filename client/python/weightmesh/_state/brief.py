"""Compresses the optimizer state that a running copy of the model sends to one that joins late.

Adam's state is at least twice as large as the model, and the *joiner* cannot train until it has
arrived. So with local_steps="auto" the sender replaces tensors by *stand-ins*: small descriptions
from which the joiner rebuilds them. *Synced weights* are those that the joiner receives anyway.

- A copy of synced weights, such as an optimizer's float32 master weights, always becomes a
  stand-in.
- On a slow link the joiner asks for *brief* state. Then Adam's first moment is also replaced by
  zeros, and its second moment by row and column means, as in Adafactor. A few steps of training
  restore both.

`local_part` gives this rank's shard of a DTensor, and any other value unchanged.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Callable
from collections.abc import Container, Hashable, Iterator

import torch

from .._values.encoding import decode, encode, is_plain_tensor
from .._values.values import local_part, torch_dtype

if TYPE_CHECKING:
    from torch.distributed.device_mesh import DeviceMesh
    from typing_extensions import TypeGuard

_STAND_IN = ".stand-in"  # a stand-in is a dict with only this key
_FIRST, _SECOND, _LARGEST_SECOND = "exp_avg", "exp_avg_sq", "max_exp_avg_sq"  # Adam's keys
# Large moments are processed in bands of rows of about this size, to bound temporary memory.
_BAND_ELEMENTS = 1 << 20


class Shortener:
    """The sender's side, which replaces tensors by stand-ins.

    find_weight(tensor) returns the index of the synced weight that shares its memory, or None.
    """

    def __init__(self, find_weight: Callable[[torch.Tensor], int | None], is_brief: bool) -> None:
        self._find_weight, self._is_brief = find_weight, is_brief

    def shorten(self, data: object, notes: Container[str], path: str = "") -> object:
        """Returns `data` with stand-ins, leaving the original unchanged.

        `data` is a nested state of plain values. `path` is the position of `data` within the whole
        state, and `notes` has the paths at which objects.py has replaced an object by plain values.
        """
        if _is_dense(data) and (number := self._find_weight(local_part(data))) is not None:
            return _stand_in(data, "weight", number)
        data = _mapped(data, lambda key, item: self.shorten(item, notes, f"{path}[{key!r}]"))
        # A state_dict of an optimizer has "param_groups", and "state" with an entry for each
        # parameter.
        is_optimizer = isinstance(data, dict) and "param_groups" in data
        if self._is_brief and is_optimizer and isinstance(states := data.get("state"), dict):
            for key, state in states.items():
                # A note here means a Tensor subclass, such as 8-bit moments. Its values may mean
                # anything, so they are sent as they are.
                is_noted = f"{path}['state'][{key!r}][{_SECOND!r}]" in notes
                if isinstance(state, dict) and not is_noted:
                    state.update(_brief_moments(state))
        return data


def fill_up(
    data: object, weight: Callable[[int], torch.Tensor], device_mesh: DeviceMesh | None = None
) -> object:
    """The joiner's side, which rebuilds the tensors. weight(k) returns synced weight k.

    `device_mesh` is PyTorch's DeviceMesh, for tensors that are sharded.
    """
    if not isinstance(data, dict) or _STAND_IN not in data:
        return _mapped(data, lambda _, item: fill_up(item, weight, device_mesh))
    outline, kind, *details = data[_STAND_IN]

    def make(form: list[Any]) -> torch.Tensor:
        """Builds the values of a tensor whose outline is `form`, as `_stand_in` has written it."""
        dtype, *shape = form
        tensor = torch.empty(shape, dtype=torch_dtype(dtype), device="cpu")
        if kind == "weight":
            return tensor.copy_(weight(*details))
        return tensor.zero_() if kind == "zeros" else _multiply(tensor, *details)

    # `decode` calls `make` for the tensor's local data, and rebuilds a DTensor around it.
    return decode(outline, {"attached": make}, device_mesh)


def keys_of_weights(data: object) -> Iterator[Hashable]:
    """Yields the dict keys, at any depth, whose values are stand-ins for synced weights."""
    if isinstance(data, (list, tuple)):
        for item in data:
            yield from keys_of_weights(item)
    elif isinstance(data, dict):
        for key, item in data.items():
            if isinstance(item, dict) and _STAND_IN in item:
                _, kind, *_ = item[_STAND_IN]
                if kind == "weight":
                    yield key
            yield from keys_of_weights(item)


def _stand_in(tensor: torch.Tensor, kind: str, *details: object) -> dict[str, list[object]]:
    """The stand-in [outline, kind, *details]. The outline keeps the dtype, shape and sharding.

    `kind` is "weight" with the weight's index, "zeros", or "product" with the two factors.
    """
    outline = encode(tensor, "a tensor", lambda own: [str(own.dtype), *own.shape])
    return {_STAND_IN: [outline, kind, *details]}


def _brief_moments(state: dict[str, Any]) -> dict[str, dict[str, list[object]]]:
    """The stand-ins for one parameter's moments. Empty unless they are Adam's, and finite."""
    names = [_SECOND, _LARGEST_SECOND] if _LARGEST_SECOND in state else [_SECOND]
    moments: list[Any] = [state.get(name) for name in (_FIRST, *names)]
    if not all(_is_dense(each) and each.shape == moments[0].shape for each in moments):
        return {}
    brief = {_FIRST: _stand_in(state[_FIRST], "zeros")}
    for name in names:
        moment = local_part(state[name]).detach().squeeze()
        if moment.dim() > 1:  # a vector cannot be factored, so it is sent as it is
            means = _means(moment)
            if not all((each.isfinite() & (each >= 0)).all() for each in means):
                return {}
            brief[name] = _stand_in(state[name], "product", *means)
    return brief


def _means(moment: torch.Tensor) -> list[torch.Tensor]:
    """Factors a second moment into a row vector and a column vector.

    The columns' values are plain means. Each row's value is the mean of that row after dividing by
    the columns' means. So within each row, the joiner's squared updates are on average as large as
    the sender's. With plain row means they would be huge where a small row meets a small column.
    """
    columns = moment.new_zeros(moment[0].numel(), dtype=_at_least_float32(moment))
    for band in _bands(moment):
        columns += band.sum(0)
    columns /= len(moment)
    divisors = columns.masked_fill(columns == 0, 1)  # a column of zeros adds nothing to a row
    used_columns = columns.count_nonzero().clamp(min=1)
    rows = torch.cat([(band / divisors).sum(1) for band in _bands(moment)]) / used_columns
    return [rows.cpu(), columns.cpu()]


def _multiply(moment: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    """Fills `moment` with the outer product of the two factors."""
    matrix, limits = moment.view(len(rows), len(columns)), torch.finfo(moment.dtype)
    # In float16 Adam's epsilon may be 0, so a product that is rounded to 0 would cause infinity.
    least = limits.tiny * limits.eps if moment.dtype == torch.float16 else 0  # least subnormal
    for band, means in zip(matrix.split(_band_rows(matrix)), rows.split(_band_rows(matrix))):
        band.copy_(torch.outer(means, columns).clamp_(least, limits.max))
    return moment


def _bands(moment: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yields the moment as matrices of a few rows each, in at least float32."""
    return (
        band.flatten(1).to(_at_least_float32(moment)) for band in moment.split(_band_rows(moment))
    )


def _band_rows(moment: torch.Tensor) -> int:
    return max(_BAND_ELEMENTS // moment[0].numel(), 1)


def _at_least_float32(moment: torch.Tensor) -> torch.dtype:
    return torch.promote_types(moment.dtype, torch.float32)


def _is_dense(value: object) -> TypeGuard[torch.Tensor]:
    """Whether it holds real numbers of at least 16 bits, in ordinary memory."""
    own = local_part(value)
    is_real = torch.is_tensor(own) and own.is_floating_point() and own.element_size() > 1
    return bool(is_real and own.numel() and is_plain_tensor(own))


def _mapped(data: Any, change: Callable[[Any, Any], Any]) -> Any:
    """Copies one level of a dict, list or tuple, with change(key, item) applied to each item."""
    if isinstance(data, dict):
        return type(data)({key: change(key, item) for key, item in data.items()})
    if type(data) in (list, tuple):
        return type(data)(change(*each) for each in enumerate(data))
    return data
