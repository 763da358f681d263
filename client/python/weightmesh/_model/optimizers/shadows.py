"""Finds *shadow* weights: tensors outside the model that are copies of its parameters.

Examples are an EMA of the model, and the second iterate of Lookahead or Schedule-Free. They must be
synced when the replicas average their weights. They lie in the objects that the script has given to
Mesh as `state`, its *parts*, which may be of any class. So shadows are recognized by their values:

1. All tensors in the parts' state_dicts are grouped into *families* by their keys.
2. A tensor looks like a copy if it resembles a parameter of the same size.
3. A family counts if most of its elements look like copies.

The constructor does the search, and `take` later writes the synced values back. `local_part` gives
this rank's shard of a DTensor. A *plain* tensor is dense, and has memory of its own.
"""

from __future__ import annotations

import collections
import functools
from typing import NamedTuple
from collections.abc import Hashable, Iterable, Iterator, Mapping

import torch

from ..._base.types import StateKey, Stateful
from ..._values.encoding import is_plain_tensor
from ..._values.values import local_part
from .states import states_of

_SAMPLES = 1024  # elements per tensor; the cosine of unrelated samples is then about 0.03
# A copy points roughly the same way as its parameter, and has a similar norm. A moment does
# neither. The bounds are loose, because a slow average may lag far behind.
_COSINE_MIN = 0.3
_LENGTH_RATIO_MAX = 10
# With different data on each replica, an optimizer's copy may drift far from the weights. So
# optimizer state also counts if its norm exceeds the parameter's by this factor, and it has
# negative elements. Second moments can be as large, but are never negative.
_STRAYED_RATIO_MIN = 2
# These hold gradients, which may be large and negative, so they are excluded by name.
_FIRST_MOMENTS = "exp_avg", "momentum_buffer"
# The entries of an optimizer's state that are known to be no copies. Adam and SGD have no others.
_NO_COPIES = frozenset((*_FIRST_MOMENTS, "exp_avg_sq", "max_exp_avg_sq", "step"))
_INDEX_END = 2**31  # a larger dict key is an id(), which differs between processes

_Path = tuple[Hashable, ...]  # the keys and indices that lead to a value in the nested state


class Shadow(NamedTuple):
    tensor: torch.Tensor  # this rank's shard of it
    part: StateKey  # the key in `state` of the object that holds it
    # The index of its parameter. None for a *companion*: a tensor that belongs with the shadows of
    # its family without being a copy, such as an EMA's count of updates.
    parameter: int | None
    is_trained: bool  # an optimizer updates it; otherwise it only follows the weights


class Shadows(dict[str, Shadow]):
    """The shadows among `parts`, the objects in Mesh's `state`, by a name that replicas share."""

    def __init__(
        self,
        parts: Mapping[StateKey, Stateful],
        module: torch.nn.Module,
        optimizers: Iterable[torch.optim.Optimizer] = (),
    ) -> None:
        """`optimizers` are searched too, whether or not they are among the `parts`."""
        self._module, self._parts = module, parts
        self._states = {name: x.state_dict() for name, x in parts.items()}
        for k, optimizer in enumerate(optimizers):  # not its state_dict, which may be a collective
            state = states_of(optimizer)
            if not all(map(_has_no_copies, state.values())):
                states = [state.get(each) for each in module.parameters()]
                self._states[f".optimizer {k}"] = {"param_groups": (), "state": states}
        # By size: the indices of the parameters of that size, and a sample of each.
        self._samples: dict[int, tuple[list[int], torch.Tensor]] = {}
        if not (leaves := list(_leaves(self._states))):
            return
        tensors = *self.parameters, *map(local_part, module.buffers())
        # The model's own tensors are no shadows, and shared memory counts only once.
        seen = {each.data_ptr() for each in tensors if is_plain_tensor(each)}
        families = collections.defaultdict(list)
        for path, tensor, is_trained in leaves:
            if tensor.numel() and tensor.data_ptr() not in seen and path[-1] not in _FIRST_MOMENTS:
                seen.add(tensor.data_ptr())
                families[_family(path)].append((path, tensor, is_trained))
        for family in families.values():
            self._add(family)

    @functools.cached_property
    def parameters(self) -> list[torch.Tensor]:
        """This rank's shards of the module's parameters."""
        return [local_part(each).detach() for each in self._module.parameters()]

    def take(self, values: Mapping[str, object]) -> None:
        """Writes new values into the shadows. Unknown names and wrong shapes are ignored."""
        written = collections.defaultdict(list)
        for name in values.keys() & self.keys():
            value, target = values[name], self[name].tensor
            if torch.is_tensor(value) and value.shape == target.shape:
                with torch.inference_mode(target.is_inference()):
                    written[self[name].part].append(target.copy_(value))
        for key in written.keys() & self._parts.keys():  # a state_dict may have returned copies
            part = self._parts[key]
            present = {x.data_ptr() for _, x, _ in _leaves(part.state_dict())}
            if any(each.data_ptr() not in present for each in written[key]):
                part.load_state_dict(self._states[key])

    def _add(self, family: list[tuple[_Path, torch.Tensor, bool]]) -> None:
        """Adds a family of tensors if most of its elements look like copies.

        One small tensor can resemble a parameter by chance, so the family is judged as a whole.
        """
        matches = [self._match(tensor, is_trained) for _, tensor, is_trained in family]
        votes = 0  # the elements that look like copies, minus those that do not
        for (_, tensor, _), match in zip(family, matches):
            if match is not None:
                _, is_copy = match
                votes += tensor.numel() if is_copy else -tensor.numel()
        if votes <= 0:
            return
        for (path, tensor, is_trained), match in zip(family, matches):
            # An EMA's buffers and its update count belong with it, but a generator's bytes do not.
            is_companion = not is_trained and (tensor.is_floating_point() or not tensor.dim())
            if match is not None or is_companion:
                self[repr(path)] = Shadow(tensor, path[0], match[0] if match else None, is_trained)

    def _match(self, tensor: torch.Tensor, is_trained: bool) -> tuple[int, bool] | None:
        """The most similar parameter of the same size, and whether the tensor is a copy of it."""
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


def _leaves(
    value: object, path: _Path = (), is_trained: bool = False
) -> Iterator[tuple[_Path, torch.Tensor, bool]]:
    """Yields (path, tensor, whether it is within an optimizer's state) for a nested value."""
    if is_trained and _has_no_copies(value):
        return
    if torch.is_tensor(value) and is_plain_tensor(local_part(value)):
        yield path, local_part(value).detach(), is_trained
    elif isinstance(value, Mapping):
        for position, (key, item) in enumerate(value.items()):
            # A key that differs between processes is replaced by its position.
            is_stable = isinstance(key, str) or (isinstance(key, int) and key < _INDEX_END)
            inner = *path, (key if is_stable or not path else position)
            yield from _leaves(item, inner, is_trained or "param_groups" in value)
    elif isinstance(value, (list, tuple, collections.deque)):
        for position, item in enumerate(value):
            if not isinstance(item, (int, float)):
                yield from _leaves(item, (*path, position), is_trained)


def _has_no_copies(entries: object) -> bool:
    """Whether this is an optimizer's state for one parameter, with only well-known entries."""
    return type(entries) is dict and _NO_COPIES.issuperset(entries)


def _family(path: _Path) -> _Path:
    """A key that groups paths which differ only in their indices, or else in their last name.

    ("adam", "state", 3, "z") gives ("adam", "state", "z"), and ("ema", "fc.bias") gives ("ema",).
    """
    part, *keys = path
    names = tuple(key for key in keys if isinstance(key, str))
    has_index = len(names) < len(keys)
    return part, *(names if has_index else names[:-1])


def _fits(parameter: torch.Tensor, size: int) -> bool:
    is_float = parameter.is_floating_point() and is_plain_tensor(parameter)
    return is_float and parameter.numel() == size


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    stride = (tensor.numel() // _SAMPLES) | 1  # odd, so that it is never 0
    sample = tensor.reshape(-1)[::stride]
    return sample.to("cpu", torch.float64).nan_to_num(0, 0, 0)
