"""LastingEdits: learns how a script usually changes its weights outside of its optimizers.

Such a change is an *edit*. Many scripts make one regularly, and keep it: they clamp the weights,
decay them by hand, add noise, or pull them towards the *slow weights* of the Lookahead optimizer.
Under `weightmesh run --ddp` these edits must be told from two others:

- A *swap* puts other weights in for a moment, such as an EMA for an evaluation. It must not be
  averaged with the live weights of another rank, and is recognized by being unlike the usual edit.
- A *jump* stays, and is far larger than an optimizer update, like a reset or a rollback.

All distances are measured on small samples of the weights. An Edit describes the difference between
two samples. It `is_rewrite` if it changes a large share of the elements, `is_explained` if a weight
decay or Lookahead accounts for it, and `leads_back` if the rest points towards earlier weights.
"""

from __future__ import annotations

import collections
import enum
import math

import torch

from .votes import Edit
from .weight_history import WeightHistory
from .weight_sample import WeightSample

# An edit that goes so many times as far as an update replaces weights, instead of training them.
# The limit must stay above the pull of Lookahead, which goes back by about 3 updates.
_REPLACEMENT_UPDATES_MIN = 8
# Apart from scaling the weights, a decay changes them by less than this share of an update. That
# also covers the rounding errors that SAM leaves behind when it subtracts its perturbation.
_DECAY_REST_MAX = 0.1
_REMEMBERED_EDITS = 256  # more than the steps by which one machine can lead another
_REMEMBERED_UPDATES = 8  # more than a GradScaler usually skips in a row


class _Kind(enum.IntEnum):
    """The kinds of lasting edits, from the least to the most significant."""

    CLAMP = 0  # changes few elements
    DECAY = 1  # scales or rounds most elements
    NOISE = 2  # is unrelated to earlier weights
    OTHER = 3  # such as Lookahead or a reset


class LastingEdits:
    """The edits that one rank's script has kept. `initial` is a sample of its first weights."""

    def __init__(self, initial: WeightSample) -> None:
        # The weights before and after each of the last optimizer updates.
        self._updates: collections.deque[tuple[WeightSample, WeightSample]] = collections.deque(
            maxlen=_REMEMBERED_UPDATES
        )
        self.usual = Edit()  # the edit that is a regular part of the script's steps
        self._usual_kind = _Kind.CLAMP
        # Tracks moving averages and Lookahead's slow weights, to which an edit may lead.
        self._history = WeightHistory(initial)
        self._has_rewritten = False  # some lasting edit has changed most elements
        # The recent edits with their steps, for comparison with machines that are behind.
        self._recent: collections.deque[tuple[int, Edit]] = collections.deque(
            maxlen=_REMEMBERED_EDITS
        )

    def describe(self, before: WeightSample, after: WeightSample) -> Edit:
        """The edit between two samples. Its `share` of changed elements is 0 if they are equal."""
        return self._history.explain(before, after)

    @property
    def has_seen_update(self) -> bool:
        return bool(self._updates)

    def add_update(self, before: WeightSample, after: WeightSample) -> None:
        """Adds an optimizer update, against which the size of each edit is then judged."""
        self._updates.append((before, after))

    def correct_last_update(self, before: WeightSample, after: WeightSample) -> None:
        if self._updates:
            self._updates.pop()
        self.add_update(before, after)

    @property
    def _last_update(self) -> tuple[WeightSample, WeightSample] | None:
        """The last one that has moved the weights. Beside a skipped one, any edit is a jump."""
        moving = (each for each in reversed(self._updates) if not WeightSample.equals(*each))
        return next(moving, self._updates[-1] if self._updates else None)

    def update_distance(self) -> float:
        """How far the last update has moved the sampled weights; 0 before the first one."""
        if not self._last_update:
            return 0
        before, after = self._last_update
        return after.edit_since(before).distance

    def at_step(self, step: int) -> Edit:
        """The edit that the script made and kept at `step`, or an empty one."""
        return next((edit for at, edit in self._recent if at == step), Edit())

    def forget_through(self, step: int) -> None:
        while self._recent and self._recent[0][0] <= step:
            self._recent.popleft()

    def add_to_moving_averages(self, weights: WeightSample) -> None:
        """Call it once a step. The averages help to recognize a swap to an EMA."""
        if self._has_rewritten:  # other scripts need none, because there any rewrite is a swap
            self._history.add(weights)

    def remember(self, step: int, edit: Edit, before: WeightSample, after: WeightSample) -> _Kind:
        """Keeps an edit for the comparison with other ranks, and returns its kind."""
        kind = self._classify(edit, before, after)
        self._recent.append((step, edit))
        self._has_rewritten |= kind != _Kind.CLAMP
        if kind == _Kind.OTHER:
            # If this was Lookahead, its next pull will aim at the present weights.
            self._history.slow_weights = after
            self._history.has_lookahead |= edit.is_explained or edit.leads_back
        return kind

    def remember_and_learn_usual(
        self, step: int, edit: Edit, before: WeightSample, after: WeightSample
    ) -> bool:
        """As `remember`, but the edit may also become `usual`. Returns whether it is a jump."""
        had_lookahead = self._history.has_lookahead
        kind = self.remember(step, edit, before, after)
        is_jump = self._is_jump(edit)
        # A rare, huge edit such as a reset must not become the usual one.
        distance_max = _REPLACEMENT_UPDATES_MIN * self.update_distance()
        is_moderate = not self._last_update or edit.distance <= distance_max
        # A clamp in every step must not hide the pull of Lookahead in every fifth.
        if is_moderate and kind >= self._usual_kind:
            self.usual, self._usual_kind = edit, kind
        # Lookahead has just been recognized, so its later pulls will not count as leading back.
        if self._history.has_lookahead != had_lookahead:
            self.usual = self.usual._replace(backward_share=0)
        return is_jump

    def replaced_mask(self, before: WeightSample, after: WeightSample) -> torch.Tensor:
        """For each parameter, whether this edit goes much further than the last update has.

        If the edit does so for the model as a whole, every parameter that it changes counts, as
        with load_state_dict. A reset may move a bias or a gain by only a few updates.
        """
        assert self._last_update is not None
        limits = _REPLACEMENT_UPDATES_MIN * WeightSample.distances(*self._last_update)
        distances = after.distances(before)
        return distances > (0 if distances.norm() > limits.norm() else limits)

    def _classify(self, edit: Edit, before: WeightSample, after: WeightSample) -> _Kind:
        if not edit.is_rewrite:
            return _Kind.CLAMP
        # Compare the edit with an update, both apart from a uniform scaling of the weights.
        of_update = WeightSample.change_beyond_decay(*self._last_update) if self._last_update else 0
        if after.change_beyond_decay(before) <= _DECAY_REST_MAX * of_update:
            return _Kind.DECAY
        if edit.is_explained or self._is_jump(edit):
            return _Kind.OTHER
        return _Kind.NOISE if self._history.is_noise(before, after) else _Kind.OTHER

    def _is_jump(self, edit: Edit) -> bool:
        """Whether the edit is far larger than an update, and unlike the usual one.

        Size alone is not enough, because Lookahead also moves by several updates. Before the first
        update nothing is a jump.
        """
        update = self.update_distance() if self._last_update else math.inf
        return edit.is_jump(update) and edit.may_be_swap(self.usual, update)
