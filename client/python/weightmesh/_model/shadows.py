"""Finds the *shadows* in a Mesh's `state`: copies of the weights, such as a moving average, or the
second iterate of an optimizer. They are known by their values, whatever class holds them."""

from __future__ import annotations

import collections
from typing import Any, Dict, Iterable, Iterator, Mapping, NamedTuple, Tuple

import torch

from .._state.encoding import is_plain_tensor
from .._state.values import local_part

_SAMPLES = 1024
# A copy points roughly the same way as its parameter, and is about as long. A moment does neither.
_COSINE_MIN = 0.3
_LENGTH_RATIO_MAX = 10
# With other data on each replica, an optimizer's copy may stray by more than this many times the
# weights. Moments of that size have no signs.
_STRAYED_RATIO_MIN = 2
# These hold gradients, which may be larger than the weights.
_FIRST_MOMENTS = "exp_avg", "momentum_buffer"
_INDEX_END = 2**31  # a larger key is an id, which differs between processes

_Path = Tuple[Any, ...]  # of keys and positions


class Shadow(NamedTuple):
    tensor: torch.Tensor  # this rank's part
    part: Any  # its key in `state`
    parameter: int | None  # which it resembles; None: it only belongs with such tensors
    is_trained: bool  # an optimizer keeps it. Otherwise it only follows the weights


class Shadows(Dict[str, Shadow]):
    """By a name that is the same on all replicas. `parameters` are this rank's parts of them."""

    def __init__(
        self, parts: Mapping[Any, Any], module: torch.nn.Module, optimizers: Iterable[Any] = ()
    ) -> None:
        """`optimizers` are searched too, whether or not they are among the `parts`."""
        self.parameters = [local_part(each).detach() for each in module.parameters()]
        self._parts, self._states = parts, {name: x.state_dict() for name, x in parts.items()}
        for k, optimizer in enumerate(optimizers):  # its state_dict may need the other ranks
            states = [getattr(optimizer, "state", {}).get(each) for each in module.parameters()]
            self._states[f".optimizer {k}"] = {"param_groups": (), "state": states}
        self._samples: dict[int, tuple[list[int], torch.Tensor]] = {}
        tensors = *self.parameters, *map(local_part, module.buffers())
        own = {each.data_ptr() for each in tensors if is_plain_tensor(each)}
        families = collections.defaultdict(list)
        for path, tensor, is_trained in _leaves(self._states, (), False):
            if tensor.numel() and tensor.data_ptr() not in own and path[-1] not in _FIRST_MOMENTS:
                own.add(tensor.data_ptr())
                families[_family(path)].append((path, tensor, is_trained))
        for family in families.values():
            self._add(family)

    def take(self, values: Mapping[str, Any]) -> None:
        """Ignores what does not fit."""
        written = collections.defaultdict(list)
        for name in values.keys() & self.keys():
            value, target = values[name], self[name].tensor
            if torch.is_tensor(value) and value.shape == target.shape:
                with torch.inference_mode(target.is_inference()):
                    written[self[name].part].append(target.copy_(value))
        for name in written.keys() & self._parts.keys():  # a state_dict may have returned copies
            part = self._parts[name]
            present = {x.data_ptr() for _, x, _ in _leaves(part.state_dict(), (), False)}
            if any(each.data_ptr() not in present for each in written[name]):
                part.load_state_dict(self._states[name])

    def _add(self, family: list[tuple[_Path, torch.Tensor, bool]]) -> None:
        """A small tensor may mislead, so a family is judged as a whole."""
        matches = [self._match(tensor, is_trained) for _, tensor, is_trained in family]
        votes = sum(
            tensor.numel() * (1 if match[1] else -1)
            for (_, tensor, _), match in zip(family, matches)
            if match is not None
        )
        for (path, tensor, is_trained), match in zip(family, matches) if votes > 0 else ():
            # An average comes with its statistics and its count, but not with a generator's bytes.
            is_companion = not is_trained and (tensor.is_floating_point() or not tensor.dim())
            if match is not None or is_companion:
                self[repr(path)] = Shadow(tensor, path[0], match[0] if match else None, is_trained)

    def _match(self, tensor: torch.Tensor, is_trained: bool) -> tuple[int, bool] | None:
        """The nearest parameter of the tensor's size, and whether the tensor is a copy of it."""
        size = tensor.numel()
        if size not in self._samples:
            numbers = [k for k, x in enumerate(self.parameters) if _fits(x, size)]
            rows = [_sample(self.parameters[k]) for k in numbers]
            self._samples[size] = numbers, torch.stack(rows) if rows else torch.empty(0)
        numbers, samples = self._samples[size]
        if not numbers or not tensor.is_floating_point():
            return None
        own = _sample(tensor)
        cosines = torch.cosine_similarity(samples, own[None], eps=1e-30)
        best = int(cosines.argmax())
        ratio = float(own.norm() / samples[best].norm())
        is_copy = cosines[best] > _COSINE_MIN and 1 / _LENGTH_RATIO_MAX < ratio < _LENGTH_RATIO_MAX
        has_strayed = is_trained and ratio > _STRAYED_RATIO_MIN and own.min() < 0
        return numbers[best], bool(is_copy or has_strayed)


def _leaves(value: Any, path: _Path, is_trained: bool) -> Iterator[tuple[_Path, Any, bool]]:
    if torch.is_tensor(value) and is_plain_tensor(local_part(value)):
        yield path, local_part(value).detach(), is_trained
    elif isinstance(value, Mapping):
        for position, (key, item) in enumerate(value.items()):
            is_name = not path or isinstance(key, str) or isinstance(key, int) and key < _INDEX_END
            inner = *path, key if is_name else position
            yield from _leaves(item, inner, is_trained or "param_groups" in value)
    elif isinstance(value, (list, tuple, collections.deque)):
        for position, item in enumerate(value):
            if not isinstance(item, (int, float)):
                yield from _leaves(item, (*path, position), is_trained)


def _family(path: _Path) -> _Path:
    """Tensors belong together if they differ only in a number, or else in their last name."""
    names = tuple(key for key in path[1:] if isinstance(key, str))
    return path[0], *(names if len(names) < len(path) - 1 else names[:-1])


def _fits(parameter: torch.Tensor, size: int) -> bool:
    is_float = parameter.is_floating_point() and is_plain_tensor(parameter)
    return is_float and parameter.numel() == size


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    sample = tensor.reshape(-1)[:: tensor.numel() // _SAMPLES | 1]
    return sample.to("cpu", torch.float64).nan_to_num(0, 0, 0)
