"""Makes the *shadow* weights of all replicas equal after their weights have been averaged.

Shadows are copies of the weights that other objects hold, such as an optimizer. There are two
kinds:

- One that only follows the weights, such as an EMA, is copied from the replica that has taken the
  most steps, because a slow replica's average lags behind.
- One that an optimizer trains, such as Schedule-Free's second iterate, is averaged like the
  weights. To save traffic, it is sent as a *code*: an 8-bit difference from its parameter.

Both use a Transfer of the C library, which broadcasts from the replica with the highest priority.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.
"""

from __future__ import annotations

import itertools
import secrets
from typing import Any, Callable

import torch

from ..._native import declarations as c
from ..._native.transfer import Transfer
from ..._values.packing import Packed
from .shadows import Shadow, Shadows

# A collective call: broadcast(priority, values). It returns the values of the replica with the
# highest priority, but only those that may differ from ours.
_Broadcast = Callable[[int, dict[str, Any]], dict[str, Any]]

_CODE_MAX = 127  # the largest int8
_SENDER = ".sender"  # the key that identifies the sender; no shadow has this name


def common_shadows(
    shadows: Shadows, steps: int, options: c.Options, transfer_id: int, replicas: int
) -> dict[str, Any]:
    """Returns the new values of the shadows, by name. Raises TransferError.

    All `replicas` call it with one `transfer_id`, right after their weights became equal. This one
    has taken `steps` since the last call.
    """
    numbers = itertools.count(1)

    def broadcast(priority: int, values: dict[str, Any]) -> dict[str, Any]:
        packed = Packed(values)
        own_id = transfer_id ^ (next(numbers) << 48)  # each broadcast needs an id of its own
        Transfer(meeting=own_id, replicas=replicas, rank=priority).run(options, packed.parts())
        return packed.received()

    followers = {name: x.tensor for name, x in shadows.items() if not x.is_trained}
    codes = {name: _encode(x, shadows) for name, x in shadows.items() if x.is_trained}
    priority = (1 + steps) if followers else 0  # a replica without followers has the lowest
    best = broadcast(priority, followers)
    return {**best, **_means(shadows, codes, replicas, broadcast)}


def _means(
    shadows: Shadows, codes: dict[str, Any], replicas: int, broadcast: _Broadcast
) -> dict[str, torch.Tensor]:
    """Averages the encoded shadows. Each replica broadcasts its `codes` in turn.

    A shadow that is equal on all replicas is left out of the result, so it stays exact.
    """
    sums: dict[str, torch.Tensor] = {}
    counts: dict[str, int] = {}
    differing = set()
    token = secrets.token_hex(8) if codes else None  # None once this replica has had its turn
    for _ in range(replicas):
        own = {**codes, _SENDER: token}
        priority = 0 if token is None else 1
        sent = {**own, **broadcast(priority, own)}
        if sent[_SENDER] is None:  # every replica with codes has had its turn
            break
        if sent[_SENDER] == token:
            token = None
        for name, (own_index, own_scale, own_difference) in codes.items():
            value = _decode(sent[name], shadows[name], shadows)
            if value is not None:
                sums[name] = sums[name].add_(value) if name in sums else value
                counts[name] = counts.get(name, 0) + 1
                index, scale, difference = sent[name]
                if (index, scale) != (own_index, own_scale) or not difference.equal(own_difference):
                    differing.add(name)
    return {name: sums[name].div_(counts[name]) for name in differing}


def _encode(shadow: Shadow, shadows: Shadows) -> list[object]:
    """Returns [parameter index, scale, int8 difference from that parameter]."""
    assert shadow.parameter is not None  # only trained shadows are encoded, and each has one
    parameter = shadows.parameters[shadow.parameter]
    difference = _on_host(shadow.tensor).reshape(-1) - _on_host(parameter).reshape(-1)
    scale = float(difference.nan_to_num_(0, 0, 0).abs().max()) / _CODE_MAX
    return [shadow.parameter, scale, difference.div_(scale or 1).round_().to(torch.int8)]


def _decode(code: list[Any] | None, shadow: Shadow, shadows: Shadows) -> torch.Tensor | None:
    """The inverse of `_encode`. None if the sender has no matching shadow."""
    if code is None or not 0 <= code[0] < len(shadows.parameters):
        return None
    parameter, scale, difference = shadows.parameters[code[0]], code[1], code[2]
    if not parameter.numel() == difference.numel() == shadow.tensor.numel():
        return None
    value: torch.Tensor = _on_host(parameter).reshape(-1) + scale * difference.float()
    return value.view(shadow.tensor.shape)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    """Moves it to the CPU in at least float32, so that all replicas compute the same bits."""
    return tensor.to("cpu", torch.promote_types(tensor.dtype, torch.float32))
