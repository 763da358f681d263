"""Tells from Adam's updates whether the replicas' data differs, for moments.py.

Adam's update is its first moment divided by the root of its second. If replicas read the same kind
of data, their updates differ only by the noise that the first moment has not averaged out. Its
variance is at most about (1 - beta1) / (1 + beta1), for any batch size. If each has its own
classes, it keeps pulling in its own direction, and the variance is five to twenty times that.
"""

from __future__ import annotations

from typing import Any, NamedTuple
from collections.abc import Container, Mapping

import torch

from ..._values.values import local_part
from .optimizers import Optimizers
from .states import states_of

SAMPLES = 64  # half from the model's first matrix, and half from its last
# Data differs above this multiple of the noise. Rarely used weights reach twice the noise, and two
# replicas with their own classes at least four times. A higher beta1 does not help the rare ones.
_NOISE_MULTIPLE, _BETA1_MAX = 3, 0.9
_STRIDE = 2_654_435_761  # a large prime, which spreads the samples over rows and columns


class AdamState(NamedTuple):
    """What an optimizer keeps for this rank's part of one parameter."""

    second_moment: torch.Tensor
    entries: Mapping[str, Any]
    betas: tuple[float, float] | None


def adam_state(optimizers: Optimizers, parameter: torch.Tensor) -> AdamState | None:
    """The state in the newest optimizer that has second moments for the parameter."""
    for optimizer in reversed(optimizers.alive()):
        entries = states_of(optimizer).get(parameter, {})
        if (moment := _plain(entries.get("exp_avg_sq"), parameter)) is not None:
            betas = optimizer.param_groups[0].get("betas")
            return AdamState(moment, entries, betas and (float(betas[0]), float(betas[1])))
    return None


class Directions:
    """Samples the updates of one replica, and compares them with the mean of all replicas."""

    def __init__(
        self, parameters: list[torch.Tensor], tables: Container[int], optimizers: Optimizers
    ) -> None:
        # The updates of rare tokens differ among replicas that read the same kind of text.
        matrices = [each for each in parameters if each.dim() > 1 and id(each) not in tables]
        candidates = matrices or parameters
        self._probes = candidates[0], candidates[-1]
        self._optimizers = optimizers
        self._noise = 1.0  # the variance that the last sample has by chance

    def sample(self, out: torch.Tensor) -> None:
        """Writes SAMPLES updates. It leaves those of a parameter without Adam's state alone."""
        for parameter, part in zip(self._probes, out.chunk(2)):
            state = adam_state(self._optimizers, parameter)
            if state is None or state.betas is None or "step" not in state.entries:
                continue
            first = _plain(state.entries.get("exp_avg"), parameter)
            if first is None or not first.numel():
                continue
            places = torch.arange(len(part), device=first.device) * _STRIDE % first.numel()
            (beta1, beta2), step = state.betas, float(state.entries["step"]) or 1
            mean = first.take(places).float() / (1 - beta1**step)
            square = state.second_moment.take(places).float() / (1 - beta2**step)
            part.copy_(mean / square.sqrt())
            self._noise = _noise_variance(min(beta1, _BETA1_MAX), step)

    def disagreement(self, own: torch.Tensor, common: torch.Tensor) -> torch.Tensor:
        """Compares a sample with its mean over the replicas. Above 1, their data differs."""
        return (own - common).square().mean() / (_NOISE_MULTIPLE * self._noise)


def _noise_variance(beta1: float, step: float) -> float:
    """The variance of Adam's update for gradients that are pure noise. It is 1 in step 1."""
    return float((1 - beta1) / (1 + beta1) * (1 + beta1**step) / (1 - beta1**step))


def _plain(value: object, parameter: torch.Tensor) -> torch.Tensor | None:
    """The local values of a moment. A subclass, such as 8-bit moments, may have any format."""
    local = local_part(value) if isinstance(value, torch.Tensor) else None
    is_plain = type(local) is torch.Tensor and local.shape == local_part(parameter).shape
    return local if is_plain else None
