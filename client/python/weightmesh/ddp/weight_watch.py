"""WeightWatch: observes what a script does to its weights outside of its optimizers.

Under `weightmesh run --ddp`, background *syncs* and blocking *averages* with other machines change
the weights of a script that does not expect it. A change by the script itself is an *edit*:

- It may be temporary, like the ascent of SAM or a *swap* to an EMA. No sync may happen then,
  because the script would undo the sync when it restores its weights. The sync is *deferred*.
- An edit that is still there when the next update begins is *accepted* as a part of the training,
  like a clamp or the move of Lookahead. If it is far larger than an update, it is a *jump*.
- The script may restore a backup from before an average, which undoes that average.

This class only detects these cases, from small samples of the weights, and its callers act on them.
`now` is always the present sample. A *rewrite* is an edit of a large share of the elements.

In each training step the callers come in this order:

1. At the first forward pass: `check_last_update`. Then `on_sync_point` and, after the sync,
   `after_sync`; or `on_deferred_step` if the sync must wait.
2. Around the optimizer's step: `before_update` and `after_update`. If `restores_before_updates` is
   set, the calls for the sync follow here instead.

`before_average` and `after_average` surround an average, which may come at any point.

`passes.awaits_update` is set by each backward pass, and cleared just after `after_update`. So if it
is still set at a forward pass, the script accumulates gradients, or makes a second pass as SAM
does, or has an optimizer that runs no hooks.

An Edit describes the difference between two samples:

- `share` is the share of elements that have changed, and `distance` the Euclidean distance.
- `is_explained`: a weight decay or a Lookahead move accounts for nearly all changed elements.
- `leads_back`: the unexplained part points towards earlier weights. `backward_share` measures that.
- is_jump(move): the distance is several times `move`, the distance of an optimizer update.
- may_be_swap(usual, move): it is unlike `usual`, the edit that the script regularly makes and
  keeps. If `usual` is no rewrite, any jump or unexplained rewrite is unlike it. Otherwise the edit
  must have another direction, or be a jump of over twice the usual distance.
"""

from __future__ import annotations

import collections
import enum
import math
from typing import Callable

import torch

from .._state.values import local_part
from .passes import Passes
from .votes import Edit
from .weight_history import WeightHistory
from .weight_sample import WeightSample, WeightSampler

# Optimizers run no hooks under torch.compile or in a CUDA graph, so their updates look like
# temporary edits. So syncs are deferred only for a limited number of steps. The limit is low until
# the hooks have seen an update, and then high, because L-BFGS takes 25 passes for one.
_FIRST_DEFERRED_STEPS_MAX, _DEFERRED_STEPS_MAX = 2, 64
# An edit replaces a parameter if it moves it so many times as far as the last update has. The
# library then treats it like load_state_dict. Lookahead moves back by about 3 updates.
_REPLACEMENT_FACTOR = 8
# A rewrite below this share of an update is only the rounding that SAM leaves behind.
_LOOKAHEAD_MOVE_MIN = 0.1
_REMEMBERED_EDITS = 256  # more than the steps by which one machine can lead another


class _Kind(enum.IntEnum):
    """The kinds of accepted edits, from the least to the most significant."""

    CLAMP = 0  # changes few elements
    DECAY = 1  # scales or rounds most elements
    NOISE = 2  # is unrelated to earlier weights
    MOVE = 3  # anything else, such as Lookahead or a reset


class WeightWatch:
    """Compares the weights with a *baseline*: the weights as an optimizer or a sync has left them.

    on_large_edit(replaced) tells the sync library of an edit, and of the parameters that it
    replaces.
    """

    def __init__(
        self,
        parameters: list[torch.Tensor],
        passes: Passes,
        has_optimizer: bool,
        on_large_edit: Callable[[list[torch.Tensor]], None],
    ) -> None:
        self._trained, self._passes, self._on_large_edit = parameters, passes, on_large_edit
        self._sampler = WeightSampler(parameters)
        # The weights as an optimizer or the library has left them, and the step of that moment.
        self._baseline, self._baseline_step = self._sampler.take(), passes.step
        self._at_forward = self._baseline  # the weights at the start of this step, before its sync
        # Tracks moving averages of the weights, and `slow_weights`, the target of a Lookahead move.
        # Its `explain` returns the Edit between two samples, judged against those targets.
        self._history = WeightHistory(self._baseline)
        # The weights at the start of this step, if its sync was deferred.
        self._at_deferred_forward: WeightSample | None = None
        # The weights before and after the last sync and update, which give the usual step size.
        self._last_move: tuple[WeightSample, WeightSample] | None = None
        self._before_average: WeightSample | None = None
        # The arguments of `_accept`, from the last update's start. To compare them there would
        # make the script wait for its GPU before it can launch the optimizer's kernels.
        self._unchecked: tuple[WeightSample, WeightSample, int] | None = None
        # The accepted edits with their steps, for comparison with machines that are behind.
        self._accepted: collections.deque[tuple[int, Edit]] = collections.deque(
            maxlen=_REMEMBERED_EDITS
        )
        # Without an optimizer no update will come, so no sync waits for one.
        self._deferred_steps_max = _FIRST_DEFERRED_STEPS_MAX if has_optimizer else 0
        self._deferred_steps = 0
        self.updates = 0  # of the optimizers, so far
        self.jump_step = -1  # of the last accepted edit that was a jump
        self.last_edit = Edit()  # the accepted edit that is a usual part of the script's steps
        self._last_kind = _Kind.CLAMP
        # Some accepted edit has been a rewrite.
        self._has_rewritten = False
        self.is_averaged = False  # the baseline is the result of an average
        # The script has changed its weights between a forward pass and the update, as with weight
        # noise. So only the moment after an update is safe for a sync.
        self.restores_before_updates = False

    @property
    def parameters(self) -> list[torch.Tensor]:
        """Under FSDP2 these are this rank's shards, which a load may replace."""
        return list(map(local_part, self._trained))

    def sample(self) -> WeightSample:
        return self._sampler.take()

    def edit(self, now: WeightSample) -> Edit:
        """The script's change to the weights since the baseline. Its `share` is 0 without one."""
        return self._history.explain(self._baseline, now)

    def is_perturbed(self, now: WeightSample) -> bool:
        """Whether the weights are edited between a backward pass and its update."""
        # A restored backup is no perturbation, because the caller repairs it.
        expects_update = self._passes.awaits_update and self.may_defer_sync()
        return expects_update and not (now.equals(self._baseline) or self.has_undone_average(now))

    def may_be_swapped(self, now: WeightSample) -> bool:
        """Whether the weights hold an edit that is unlike the usual one, and may be temporary."""
        edit = self.edit(now)
        return bool(edit.share) and edit.may_be_swap(self.last_edit, self.last_move())

    def may_defer_sync(self) -> bool:
        """Whether a sync may still wait for an optimizer update that the hooks have not seen."""
        return self._deferred_steps < self._deferred_steps_max

    def outdated_parameters(self, now: WeightSample) -> list[torch.Tensor]:
        """The parameters that have exactly their values from before the last average again."""
        if (before := self._old_weights(now)) is None:
            return []
        # `distances` has one value for each parameter.
        is_old = (now.distances(before) == 0) & (now.distances(self._baseline) > 0)
        return [each for each, old in zip(self.parameters, is_old.tolist()) if old]

    def has_other_edits(self, now: WeightSample) -> bool:
        """Whether a parameter is neither averaged nor outdated."""
        edited = int(now.distances(self._baseline).count_nonzero())
        return edited > len(self.outdated_parameters(now))

    def has_mostly_old_elements(self, now: WeightSample) -> bool:
        """True for a restored backup, also after a clamp or a mask."""
        before = self._old_weights(now)
        # Over half of the elements that the average has changed have their old values again.
        return before is not None and now.undone_share(before, self._baseline) > 0.5

    def is_near_old_weights(self, now: WeightSample) -> bool:
        """True for a restored backup, also after a small edit of all elements, such as a decay."""
        if (before := self._old_weights(now)) is None:
            return False
        return _REPLACEMENT_FACTOR * now.edit_since(before).distance < self.edit(now).distance

    def has_undone_average(self, now: WeightSample) -> bool:
        """Whether the weights are certainly a restored backup.

        Weights that are only near the old ones do not count, because they may be a moving average.
        """
        is_restored = bool(self.outdated_parameters(now)) and not self.has_other_edits(now)
        return is_restored or self.has_mostly_old_elements(now)

    def _old_weights(self, now: WeightSample) -> WeightSample | None:
        """The weights from before the last average, if the script has edited its result since."""
        return self._before_average if self.is_averaged and not now.equals(self._baseline) else None

    def last_move(self) -> float:
        """How far the last update, with the sync before it, has moved the sampled weights."""
        if not self._last_move:
            return 0
        before, after = self._last_move
        return after.edit_since(before).distance

    def accepted_edit(self, step: int) -> Edit:
        """The edit that the script made and kept at `step`, or an empty one."""
        return next((edit for at, edit in self._accepted if at == step), Edit())

    def on_deferred_step(self, now: WeightSample) -> None:
        """Counts a step without a sync, and keeps its weights for `check_last_update`."""
        self._deferred_steps += 1
        if self._passes.awaits_update:
            self._at_deferred_forward = now

    def on_sync_point(self, now: WeightSample) -> bool:
        """Accepts the present weights as the baseline of a sync. Returns whether they jumped."""
        has_jumped = False
        if not now.equals(self._baseline):
            has_jumped = self._accept(self._baseline, now, self._passes.step)
            if self._passes.awaits_update:  # no hook has seen the update
                self.updates += 1
                self._last_move = self._baseline, now
            self.is_averaged = False
        if self._has_rewritten:  # other scripts need no history, because any rewrite is a swap
            self._history.add(now)
        self._baseline = self._at_forward = now
        self._at_deferred_forward = None
        return has_jumped

    def after_sync(self) -> None:
        """Makes the present weights the baseline, so that a sync is not taken for an edit."""
        self._baseline, self._baseline_step = self.sample(), self._passes.step

    def before_update(self) -> None:
        """Samples the weights as the step's first optimizer finds them, for a later comparison."""
        if self._passes.awaits_update and self._unchecked is None:
            self._unchecked = self._baseline, self.sample(), self._baseline_step

    def after_update(self) -> None:
        """Makes the updated weights the baseline. The hooks work, so syncs may now wait longer."""
        self.after_sync()
        self._last_move = self._at_forward, self._baseline
        if self._passes.awaits_update:  # further optimizers of the same step do not count
            self.updates += 1
        self._deferred_steps, self._deferred_steps_max = 0, _DEFERRED_STEPS_MAX
        self.is_averaged = False

    def expect_unseen_updates(self) -> None:
        """The update is being captured in a CUDA graph, so syncs must never wait for one."""
        self._deferred_steps_max = 0

    def check_last_update(self) -> bool:
        """Accepts the edit that was present as the last update began. Returns whether it is a jump.

        Call it before any sync or average.
        """
        unchecked, self._unchecked = self._unchecked, None
        if unchecked is None:
            return False
        baseline, before_update, step = unchecked
        if baseline.equals(before_update):
            return False
        # The edit is not a part of the update's distance.
        self._last_move = before_update, self._baseline
        # If the edit was not yet there at the forward pass, the script has changed the weights
        # between that pass and the update. A sync at the forward pass could then be undone.
        forward = self._at_deferred_forward
        self.restores_before_updates |= forward is None or not forward.equals(before_update)
        return self._accept(baseline, before_update, step)

    def before_average(self, now: WeightSample) -> None:
        """Keeps the weights from before an average, to recognize a restored backup later."""
        if self.has_undone_average(now):
            return  # the script may restore the same backup again
        if (edit := self.edit(now)).share:
            # Slower machines have yet to make this edit.
            self._remember(self._passes.step, edit, self._baseline, now)
            self._report(edit, self._baseline, now)
        self._before_average = now

    def after_average(self, step: int) -> None:
        """Makes the average the baseline, and forgets the edits up to its `step`."""
        while self._accepted and self._accepted[0][0] <= step:
            self._accepted.popleft()
        self.after_sync()
        self._at_forward = self._baseline
        self.is_averaged = True

    def _remember(self, step: int, edit: Edit, before: WeightSample, after: WeightSample) -> _Kind:
        """Records an edit for the comparison with other ranks, and returns its kind."""
        self._accepted.append((step, edit))
        if not edit.is_rewrite:
            return _Kind.CLAMP
        self._has_rewritten = True
        # Compare the edit with an update, both apart from a uniform scaling of the weights.
        usual = WeightSample.change_beyond_decay(*self._last_move) if self._last_move else 0
        if after.change_beyond_decay(before) <= _LOOKAHEAD_MOVE_MIN * usual:
            return _Kind.DECAY
        is_reset = self._is_jump(edit)
        if not (edit.is_explained or is_reset) and self._history.is_noise(before, after):
            return _Kind.NOISE
        # This may have been a move of Lookahead, whose next move would then aim at its result.
        self._history.slow_weights = after
        self._history.has_lookahead |= edit.is_explained or edit.leads_back
        return _Kind.MOVE

    def _accept(self, before: WeightSample, after: WeightSample, step: int) -> bool:
        """Takes an edit as a part of the training.

        Returns whether it is a jump, such as a reset.
        """
        edit = self._history.explain(before, after)
        had_lookahead = self._history.has_lookahead
        kind = self._remember(step, edit, before, after)
        is_jump = self._is_jump(edit)
        if is_jump:
            self.jump_step = step
        # A rare, huge edit such as a reset must not become the usual one.
        is_usual = not self._last_move or edit.distance <= _REPLACEMENT_FACTOR * self.last_move()
        # A lesser edit in every step must not hide the move of Lookahead in every fifth.
        if is_usual and kind >= self._last_kind:
            self.last_edit, self._last_kind = edit, kind
        if self._history.has_lookahead != had_lookahead:  # its moves are explained from now on
            self.last_edit = self.last_edit._replace(backward_share=0)
        self._report(edit, before, after)
        return is_jump

    def _is_jump(self, edit: Edit) -> bool:
        """Whether the edit is far larger than an update, and not one that the script usually makes.

        Size alone is not enough: Lookahead also moves by several updates, but does so regularly.
        `may_be_swap` is false for such a regular edit. Before the first update nothing is a jump.
        """
        move = self.last_move() if self._last_move else math.inf
        return edit.is_jump(move) and edit.may_be_swap(self.last_edit, move)

    def _report(self, edit: Edit, before: WeightSample, after: WeightSample) -> None:
        """Tells the library about an edit that it would otherwise mistake for a fault."""
        if self._last_move is not None:
            usual = WeightSample.distances(*self._last_move)
            is_far = after.distances(before) > _REPLACEMENT_FACTOR * usual
            replaced = [each for each, far in zip(self._trained, is_far.tolist()) if far]
            # While an update is awaited, a rewrite is probably that update, unseen by the hooks.
            if replaced or (edit.is_rewrite and not self._passes.awaits_update):
                self._on_large_edit(replaced)
