"""Shortens the state that a donor sends under "auto", and fills it up again on the joiner.

A *stand-in* takes the place of a tensor that the joiner can make itself. That is always so for
synced weights, such as an optimizer's float32 masters. In *brief* state Adam's first moment also
becomes 0, and its second moment a product of means by row and by column.
"""

from __future__ import annotations

from typing import Any, Callable, Container, Iterator

import torch

from .encoding import decode, encode, is_plain_tensor
from .values import local_part, torch_dtype

_STAND_IN = ".stand-in"  # the only key of one
_FIRST, _SECOND, _LARGEST_SECOND = "exp_avg", "exp_avg_sq", "max_exp_avg_sq"
_BAND_ELEMENTS = 1 << 20  # so many are copied at a time, or one row


class Shortener:
    """`find_weight` gives the number of the synced tensor whose memory a tensor has, or None."""

    def __init__(self, find_weight: Callable[[Any], int | None], is_brief: bool) -> None:
        self._find_weight, self._is_brief = find_weight, is_brief

    def shorten(self, data: Any, notes: Container[str], path: str = "") -> Any:
        """A copy of the containers in a Split's `data`, with stand-ins."""
        if _is_dense(data) and (number := self._find_weight(local_part(data))) is not None:
            return _stand_in(data, "weight", number)
        data = _mapped(data, lambda key, item: self.shorten(item, notes, f"{path}[{key!r}]"))
        if self._is_brief and isinstance(data, dict) and "param_groups" in data:
            states = data.get("state")
            for key, state in states.items() if isinstance(states, dict) else ():
                # The values of a subclass of Tensor may mean anything.
                is_noted = f"{path}['state'][{key!r}][{_SECOND!r}]" in notes
                if isinstance(state, dict) and not is_noted:
                    state.update(_brief_moments(state))
        return data


def fill_up(data: Any, weight: Callable[[int], Any], device_mesh: Any = None) -> Any:
    """Replaces the stand-ins. `weight` gives the present values of a synced tensor."""
    if not isinstance(data, dict) or _STAND_IN not in data:
        return _mapped(data, lambda _, item: fill_up(item, weight, device_mesh))
    outline, kind, *details = data[_STAND_IN]

    def make(form: list[Any]) -> torch.Tensor:
        tensor = torch.empty(form[1:], dtype=torch_dtype(form[0]), device="cpu")
        if kind == "weight":
            return tensor.copy_(weight(*details))
        return tensor.zero_() if kind == "zeros" else _multiply(tensor, *details)

    return decode(outline, {"attached": make}, device_mesh)


def keys_of_weights(data: Any) -> Iterator[Any]:
    """The keys under which stand-ins for synced weights lie, at any depth."""
    for item in data if isinstance(data, (list, tuple)) else ():
        yield from keys_of_weights(item)
    for key, item in data.items() if isinstance(data, dict) else ():
        if isinstance(item, dict) and _STAND_IN in item and item[_STAND_IN][1] == "weight":
            yield key
        yield from keys_of_weights(item)


def _stand_in(tensor: Any, kind: str, *details: Any) -> dict[str, Any]:
    outline = encode(tensor, "a tensor", lambda own: [str(own.dtype), *own.shape])
    return {_STAND_IN: [outline, kind, *details]}


def _brief_moments(state: dict[Any, Any]) -> dict[str, Any]:
    """The stand-ins for the state of one parameter. It must be healthy, and like Adam's."""
    names = [_SECOND, _LARGEST_SECOND] if _LARGEST_SECOND in state else [_SECOND]
    moments: list[Any] = [state.get(name) for name in (_FIRST, *names)]
    if not all(_is_dense(each) and each.shape == moments[0].shape for each in moments):
        return {}
    brief = {_FIRST: _stand_in(state[_FIRST], "zeros")}
    for name in names:
        moment = local_part(state[name]).detach().squeeze()
        if moment.dim() > 1:  # a vector is its own mean by row
            means = _means(moment)
            if not all((each.isfinite() & (each >= 0)).all() for each in means):
                return {}
            brief[name] = _stand_in(state[name], "product", *means)
    return brief


def _means(moment: torch.Tensor) -> list[torch.Tensor]:
    """By row and by column. A row's mean is taken in units of the columns' means. So in each row
    the joiner's squared steps are as large on average as the donor's. With plain means they would
    be huge where small rows meet small columns."""
    columns = moment.new_zeros(moment[0].numel(), dtype=_wide(moment))
    for band in _bands(moment):
        columns += band.sum(0)
    columns /= len(moment)
    units, used = columns.masked_fill(columns == 0, 1), columns.count_nonzero().clamp(min=1)
    rows = torch.cat([(band / units).sum(1) for band in _bands(moment)]) / used
    return [rows.cpu(), columns.cpu()]


def _multiply(moment: torch.Tensor, rows: torch.Tensor, columns: torch.Tensor) -> torch.Tensor:
    matrix, limits = moment.view(len(rows), len(columns)), torch.finfo(moment.dtype)
    # In float16 Adam's epsilon may be 0, so a product that is rounded to 0 would cause infinity.
    least = limits.tiny * limits.eps if moment.dtype == torch.float16 else 0
    for band, means in zip(matrix.split(_band_rows(matrix)), rows.split(_band_rows(matrix))):
        band.copy_(torch.outer(means, columns).clamp_(least, limits.max))
    return moment


def _bands(moment: torch.Tensor) -> Iterator[torch.Tensor]:
    return (band.flatten(1).to(_wide(moment)) for band in moment.split(_band_rows(moment)))


def _band_rows(moment: torch.Tensor) -> int:
    return max(_BAND_ELEMENTS // moment[0].numel(), 1)


def _wide(moment: torch.Tensor) -> torch.dtype:
    return torch.promote_types(moment.dtype, torch.float32)


def _is_dense(value: Any) -> bool:
    """Whether it holds real numbers of at least 16 bits, in ordinary memory."""
    own = local_part(value)
    is_real = torch.is_tensor(own) and own.is_floating_point() and own.element_size() > 1
    return bool(is_real and own.numel() and is_plain_tensor(own))


def _mapped(data: Any, change: Callable[[Any, Any], Any]) -> Any:
    if isinstance(data, dict):
        return type(data)({key: change(key, item) for key, item in data.items()})
    if type(data) in (list, tuple):
        return type(data)(change(*each) for each in enumerate(data))
    return data
