"""WeightHistory: tells from the direction of an edit what kind of code has made it.

An *edit* is a change of the weights outside the optimizer (weight_watch.py). A weight decay moves
towards zero, Lookahead towards its slow weights, and a swapped-in EMA towards a moving average of
earlier weights. Noise moves towards none of them. This class tracks those places for a sample of
the weights, and fits each edit to them. votes.py uses the result.
"""

from __future__ import annotations

import torch

from .votes import Edit
from .weight_sample import WeightSample

# Lookahead usually goes half of the way back. To go all the way is to swap in its slow weights.
_PULL_MAX = 0.9
_PULL_TOLERANCE = 0.02  # of an element's change, besides the rounding of its type
# Any moving average of the script is nearly a combination of those with these decays.
_DECAYS = 0, 0.6, 0.9, 0.98
_FITTED_ELEMENTS_MIN = 32  # fewer often fit by chance
_EXPLAINED_NOISE_MAX = 0.2  # Lookahead explains half of its move, also under strong noise


class WeightHistory:
    def __init__(self, initial: WeightSample) -> None:
        self.slow_weights = initial  # where Lookahead would go: the result of its last move
        self.has_lookahead = False  # without it, a pull towards the slow weights may be a swap
        self._averages = torch.empty(0, 0, device="cpu")  # a row for each decay

    def add(self, sample: WeightSample) -> None:
        """Updates the moving averages with the weights of one step."""
        decays = sample.values.new_tensor(_DECAYS)[:, None]
        self._averages = sample.values + decays * self._ways_back(sample)

    def explain(self, before: WeightSample, after: WeightSample) -> Edit:
        """Returns the edit, with the residual that a decay and a pull towards the slow weights
        leave."""
        edit = after.edit_since(before)
        if not edit.share or not self._can_compare(before, after):
            return edit
        change = after.values - before.values
        rest = _residual(change, self.slow_weights.values - before.values, before.values)
        rounding = (after.precision * before.values.abs()).minimum(change.abs() / 2)
        is_left = (change != 0) & ~(rest.abs() <= _PULL_TOLERANCE * change.abs() + rounding)
        share = float(is_left.double().mean())
        usual = 1 + self.has_lookahead
        backward = _explained_variance(change[is_left], self._ways(before)[:, is_left], usual)
        return edit._replace(
            residual_share=share,
            residual_distance=float(change[is_left].norm()),
            backward_share=share * backward,
        )

    def is_noise(self, before: WeightSample, after: WeightSample) -> bool:
        """Whether the edit is independent of earlier weights."""
        if not self._can_compare(before, after) or len(after.values) < _FITTED_ELEMENTS_MIN:
            return False
        change = after.values - before.values
        return _explained_variance(change, self._ways(before), usual=1) < _EXPLAINED_NOISE_MAX

    def _can_compare(self, *samples: WeightSample) -> bool:
        """False if the script has resized a parameter."""
        return all(len(each.values) == len(self.slow_weights.values) for each in samples)

    def _ways(self, start: WeightSample) -> torch.Tensor:
        """The directions of a decay, of Lookahead, and of the moving averages."""
        to_slow = self.slow_weights.values - start.values
        return torch.stack([start.values, to_slow, *self._ways_back(start)])

    def _ways_back(self, start: WeightSample) -> torch.Tensor:
        """The directions from `start` to each moving average."""
        if self._averages.shape[1] != len(start.values):
            return torch.zeros_like(start.values)[None]
        return self._averages - start.values


def _residual(change: torch.Tensor, way: torch.Tensor, old: torch.Tensor) -> torch.Tensor:
    """Returns what is left of `change` after the best fit of `pull * way + decay * old`.

    Each pair of neighbouring elements gives two equations for the two factors. Their medians ignore
    the elements that a clamp or a mask has touched.
    """
    at = change != 0
    pull = (_determinants(change[at], old[at]) / _determinants(way[at], old[at])).nanmedian()
    rest = change - pull.nan_to_num(0).clamp(0, _PULL_MAX) * way
    return rest - (rest / old)[at].nanmedian() * old


def _determinants(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
    """The 2 x 2 determinant of each pair of neighbouring elements, for Cramer's rule."""
    return first * second.roll(1) - first.roll(1) * second


def _explained_variance(change: torch.Tensor, ways: torch.Tensor, usual: int) -> float:
    """Fits `change` with the first `usual` directions of `ways`, and then with all of them.

    Returns the share of the first fit's remaining variance that the second one removes.
    """
    if len(change) < _FITTED_ELEMENTS_MIN:
        return 0
    # No parameter with large updates may decide alone.
    scale = torch.cat([change[None], ways[1:]]).norm(dim=0)
    change, ways = ((change / scale).nan_to_num(0, 0, 0), (ways / scale).nan_to_num(0, 0, 0))
    left = _variance_after_fit(change, ways[:usual])
    return max(1 - _variance_after_fit(change, ways) / left, 0) if left else 0


def _variance_after_fit(change: torch.Tensor, ways: torch.Tensor) -> float:
    """By least squares, with Gram-Schmidt: LAPACK would start threads for so small a problem."""
    rows = torch.cat([ways, change[None]])
    for _ in ways:
        unit = (rows[0] / rows[0].norm()).nan_to_num(0, 0, 0)
        rows = rows[1:] - (rows[1:] * unit).sum(1, keepdim=True) * unit
    return float(rows.square().sum()) / (len(change) - len(ways))
