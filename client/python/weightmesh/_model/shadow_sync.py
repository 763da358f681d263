"""After a consensus, makes the shadows of all replicas equal.

A shadow that only follows the weights becomes that of the replica with the most steps, because a
slow replica's average lags. One that an optimizer trains has a share of the run's training on each
replica, and the common weights belong with its mean.
"""

from __future__ import annotations

import itertools
import secrets
from typing import Any, Callable, Dict

import torch

from .._native.library import Options
from .._native.transfer import Transfer
from .._state.packing import Packed
from .shadows import Shadow, Shadows

# Takes a rank and values. Returns those values of the highest rank that may differ from the given.
_Broadcast = Callable[[int, Dict[str, Any]], Dict[str, Any]]

_CODE_MAX = 127
_SENDER = ".sender"  # no shadow has this name


def common_shadows(
    shadows: Shadows, steps: int, options: Options, transfer_id: int, replicas: int
) -> dict[str, Any]:
    """New values for `Shadows.take`. All replicas call it, with equal weights. This one has taken
    `steps` since the last call. Raises TransferError."""
    numbers = itertools.count(1)

    def broadcast(rank: int, values: dict[str, Any]) -> dict[str, Any]:
        packed, meeting = Packed(values), transfer_id ^ next(numbers) << 48
        Transfer(meeting=meeting, replicas=replicas, rank=rank).run(options, packed.parts())
        return packed.received()

    followers = {name: x.tensor for name, x in shadows.items() if not x.is_trained}
    codes = {name: _encode(x, shadows) for name, x in shadows.items() if x.is_trained}
    best = broadcast(1 + steps if followers else 0, followers)
    return {**best, **_means(shadows, codes, replicas, broadcast)}


def _means(
    shadows: Shadows, codes: dict[str, Any], replicas: int, broadcast: _Broadcast
) -> dict[str, torch.Tensor]:
    """One replica after another sends its codes. What is equal on all of them stays exact."""
    sums: dict[str, torch.Tensor] = {}
    counts: dict[str, int] = {}
    differing = set()
    token = secrets.token_hex(8) if codes else None  # until this replica has sent
    for _ in range(replicas):
        own = {**codes, _SENDER: token}
        sent = {**own, **broadcast(int(token is not None), own)}
        if sent[_SENDER] is None:
            break
        token = None if sent[_SENDER] == token else token
        for name, code in codes.items():
            if (value := _decode(sent[name], shadows[name], shadows)) is not None:
                sums[name] = sums[name].add_(value) if name in sums else value
                counts[name] = counts.get(name, 0) + 1
                if sent[name][:2] != code[:2] or not sent[name][2].equal(code[2]):
                    differing.add(name)
    return {name: sums[name].div_(counts[name]) for name in differing}


def _encode(shadow: Shadow, shadows: Shadows) -> list[Any]:
    """The number of a parameter, and the difference from it as a scale and 8 bits."""
    parameter = shadows.parameters[shadow.parameter or 0]
    difference = _on_host(shadow.tensor).reshape(-1) - _on_host(parameter).reshape(-1)
    scale = float(difference.nan_to_num_(0, 0, 0).abs().max()) / _CODE_MAX
    return [shadow.parameter, scale, difference.div_(scale or 1).round_().to(torch.int8)]


def _decode(code: Any, shadow: Shadow, shadows: Shadows) -> torch.Tensor | None:
    """None if the sender has no such shadow."""
    if code is None or not 0 <= code[0] < len(shadows.parameters):
        return None
    parameter, scale, steps = shadows.parameters[code[0]], code[1], code[2]
    if not parameter.numel() == steps.numel() == shadow.tensor.numel():
        return None
    value: torch.Tensor = _on_host(parameter).reshape(-1) + scale * steps.float()
    return value.view(shadow.tensor.shape)


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    """All replicas then compute the same bits."""
    return tensor.to("cpu", torch.promote_types(tensor.dtype, torch.float32))
