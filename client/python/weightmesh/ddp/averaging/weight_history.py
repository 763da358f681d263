"""WeightHistory: tells from the direction of an edit what kind of code has made it.

An *edit* is a change that a script makes to its weights outside the optimizer. Under `--ddp` the
machines must not average their weights during a temporary edit, so the kinds must be told apart:

- A weight decay moves towards zero.
- The Lookahead optimizer moves towards its *slow weights*.
- A swapped-in EMA, which is temporary, moves towards a moving average of earlier weights.
- Noise moves towards none of them.

This class tracks those targets for a sample of the weights, and fits each edit to their directions.

Its owner calls `add` at each sync, and `explain` or `is_noise` for an edit. The owner also sets
`slow_weights` after each large edit that stays, and `has_lookahead` once such an edit fits
Lookahead. A sample's `values` are a few elements of each parameter, in one flat tensor.
"""

from __future__ import annotations

import torch

from .votes import Edit
from .weight_sample import WeightSample

# The largest *pull*, the share of the way to the slow weights, that counts as Lookahead. That
# usually goes half of the way. To go all the way is to swap in the slow weights.
_PULL_MAX = 0.9
# An element is explained if the fit misses by at most this share of its change, plus rounding.
_PULL_TOLERANCE = 0.02
# Any moving average of the script is nearly a combination of those with these decays.
_DECAYS = 0, 0.6, 0.9, 0.98
_FITTED_ELEMENTS_MIN = 32  # fewer elements often fit by chance
# An edit is noise if earlier weights explain less than this share of its variance. They explain
# half of a move of Lookahead, even under strong noise.
_EXPLAINED_NOISE_MAX = 0.2


class WeightHistory:
    """The history of one rank's sampled weights, which begins with `initial`."""

    def __init__(self, initial: WeightSample) -> None:
        self.slow_weights = initial  # where Lookahead would go: the result of its last move
        self.has_lookahead = False  # without it, a pull towards the slow weights may be a swap
        self._averages = torch.empty(0, 0, device="cpu")  # a row for each decay

    def add(self, sample: WeightSample) -> None:
        """Updates the moving averages with the weights of one step."""
        decays = sample.values.new_tensor(_DECAYS)[:, None]
        self._averages = sample.values + decays * self._directions_to_averages(sample)

    def explain(self, before: WeightSample, after: WeightSample) -> Edit:
        """Returns the edit from `before` to `after`, with its residual filled in.

        The *residual* consists of the elements that neither a decay nor Lookahead explains. Its
        `backward_share` says how much of it the directions to earlier weights explain.
        """
        edit = after.edit_since(before)
        # `share` is the share of elements that have changed, so 0 means no edit.
        if not edit.share or not self._can_compare(before, after):
            return edit
        change = after.values - before.values
        rest = _residual(change, self.slow_weights.values - before.values, before.values)
        # `precision` is the relative rounding error of the parameters' type.
        rounding = (after.precision * before.values.abs()).minimum(change.abs() / 2)
        is_explained = rest.abs() <= _PULL_TOLERANCE * change.abs() + rounding
        is_left = (change != 0) & ~is_explained
        share = float(is_left.double().mean())
        # The first directions are harmless: the decay, and the pull if the script has Lookahead.
        usual = 2 if self.has_lookahead else 1
        backward = _explained_variance(change[is_left], self._directions(before)[:, is_left], usual)
        return edit._replace(
            residual_share=share,
            residual_distance=float(change[is_left].norm()),
            backward_share=share * backward,
            has_direction=int(is_left.sum()) >= _FITTED_ELEMENTS_MIN,
        )

    def is_noise(self, before: WeightSample, after: WeightSample) -> bool:
        """Whether the edit is independent of earlier weights."""
        if not self._can_compare(before, after) or len(after.values) < _FITTED_ELEMENTS_MIN:
            return False
        change = after.values - before.values
        return _explained_variance(change, self._directions(before), usual=1) < _EXPLAINED_NOISE_MAX

    def _can_compare(self, *samples: WeightSample) -> bool:
        """False if the script has resized a parameter."""
        return all(len(each.values) == len(self.slow_weights.values) for each in samples)

    def _directions(self, start: WeightSample) -> torch.Tensor:
        """The directions of a decay, of Lookahead, and of the moving averages."""
        to_slow = self.slow_weights.values - start.values
        return torch.stack([start.values, to_slow, *self._directions_to_averages(start)])

    def _directions_to_averages(self, start: WeightSample) -> torch.Tensor:
        """The directions from `start` to each moving average."""
        # Before the first `add`, or after a resize, there are no averages.
        if self._averages.shape[1] != len(start.values):
            return torch.zeros_like(start.values)[None]
        return self._averages - start.values


def _residual(change: torch.Tensor, to_slow: torch.Tensor, old: torch.Tensor) -> torch.Tensor:
    """Returns what is left of `change` after the best fit of `pull * to_slow + decay * old`.

    Each pair of neighbouring elements gives two equations for the two factors. Their medians ignore
    the elements that a clamp or a mask has touched.
    """
    changed = change != 0
    changed_old = old[changed]
    pulls = _determinants(change[changed], changed_old) / _determinants(
        to_slow[changed], changed_old
    )
    pull = pulls.nanmedian()
    rest = change - pull.nan_to_num(0).clamp(0, _PULL_MAX) * to_slow
    return rest - (rest / old)[changed].nanmedian() * old


def _determinants(first: torch.Tensor, second: torch.Tensor) -> torch.Tensor:
    """The 2 x 2 determinant of each pair of neighbouring elements, for Cramer's rule."""
    return first * second.roll(1) - first.roll(1) * second


def _explained_variance(change: torch.Tensor, directions: torch.Tensor, usual: int) -> float:
    """Fits `change` with the first `usual` directions of `directions`, and then with all of them.

    Returns the share of the first fit's remaining variance that the second one removes.
    """
    if len(change) < _FITTED_ELEMENTS_MIN:
        return 0
    # Normalize each element, so that parameters with large updates do not dominate the fit.
    scale = torch.cat([change[None], directions[1:]]).norm(dim=0)
    change = (change / scale).nan_to_num(0, 0, 0)
    directions = (directions / scale).nan_to_num(0, 0, 0)
    left = _variance_after_fit(change, directions[:usual])
    return max(1 - _variance_after_fit(change, directions) / left, 0) if left else 0


def _variance_after_fit(change: torch.Tensor, directions: torch.Tensor) -> float:
    """The variance of `change` that a least-squares fit to `directions` leaves.

    It uses Gram-Schmidt, because LAPACK would start threads for so small a problem.
    """
    rows = torch.cat([directions, change[None]])
    for _ in directions:
        unit = (rows[0] / rows[0].norm()).nan_to_num(0, 0, 0)
        rows = rows[1:] - (rows[1:] * unit).sum(1, keepdim=True) * unit
    return float(rows.square().sum()) / (len(change) - len(directions))
