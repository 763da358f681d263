"""WeightWatch: finds out whether a script's own changes to its weights are temporary or lasting.

Under `weightmesh run --ddp`, two things change the weights of a script that does not expect it: a
background *sync* with the other machines, and an *average*, which blocks and makes all machines
equal. An *update* is a step of an optimizer. Any other change by the script is an *edit*.

If the script takes an edit back, it also undoes a sync that has come in between. So that sync is
*deferred*. An edit is *lasting* if it is still there when the next update begins. Three examples,
each of one step:

    Lookahead      [sync] forward, backward, update, pull towards the slow weights
    SAM            [sync] forward, backward, perturb, forward, backward, restore, update
    weight noise   add noise, forward, backward, restore, update [sync]

Lookahead's pull is lasting, and is synced like training. SAM's second forward pass gets no sync.
Weight noise is there at every forward pass, so the syncs move behind the update.

An average can be undone, too. A script may back its weights up, call `eval()`, which averages, and
then restore the backup. The weights then match those from before the average again.

The size of an edit is judged against the Euclidean distance by which the last update has moved the
weights. A *jump* is an unusual lasting edit that goes several times as far, such as a reset.

This class only detects these cases, by comparing small samples of the weights, and its callers act
on them. `now` is always the present sample. In each step they call:

1. At a forward pass: `check_last_update`. Then `on_sync_point` and `after_sync` around the sync, or
   `on_deferred_step` if it must wait.
2. Around the optimizer's step: `before_update` and `after_update`.

`before_average` and `after_average` surround an average, which may come at any point.
"""

from __future__ import annotations

from typing import Callable, NamedTuple

import torch

from ..script.passes import Passes
from .lasting_edits import LastingEdits
from .restored_weights import RestoredWeights
from .votes import Edit
from .weight_sample import WeightSample, WeightSampler

# Optimizers run no hooks under torch.compile or in a CUDA graph, so their updates look like
# temporary edits. So syncs are deferred only for a limited number of steps. The limit is low until
# the hooks have seen an update, and then high, because L-BFGS takes 25 passes for one.
_FIRST_DEFERRED_STEPS_MAX, _DEFERRED_STEPS_MAX = 2, 64


class _UpdateStart(NamedTuple):
    """The state just before an update. If the two samples differ, the script has made an edit."""

    baseline: WeightSample
    weights: WeightSample
    baseline_step: int
    step: int  # the step that this update completes


class WeightWatch:
    """Compares the weights with a *baseline*: the weights as an optimizer or a sync has left them.

    `passes.awaits_update` is true from a backward pass until just after `after_update`. If it is
    still true at a forward pass, the script accumulates gradients, or makes a second pass as SAM
    does, or has an optimizer that runs no hooks.

    The sync library would take a large edit for divergence of the training. So
    on_large_edit(replaced) tells it that the script has made one. `replaced` has the parameters
    that the edit has replaced, as opposed to moving them by a few updates.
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
        self._baseline, self._baseline_step = self._sampler.take(), passes.step
        self.lasting = LastingEdits(self._baseline)  # learns which edits are usual for this script
        self.updates = 0  # of the optimizers, so far
        self.edits = 0  # the lasting ones so far, including updates that no hook has seen

        # The weights just before the last sync, or just after the last average if that came later.
        # `after_update` measures the update's distance from here.
        self._update_origin = self._baseline
        # The weights at the last forward pass that was deferred while an update was awaited, such
        # as SAM's second pass. The next sync point clears it.
        self._at_deferred_forward: WeightSample | None = None
        # `before_update` sets it, and `check_last_update` consumes it. A comparison in the former
        # would make the script wait for its GPU before it can launch the optimizer's kernels.
        self._unchecked_update: _UpdateStart | None = None
        self._has_jumped = False  # since the last sync point; the next one reports it
        self.jump_step = -1  # the step of the last jump; no average is possible for earlier steps

        self.has_optimizer, self._deferred_steps = has_optimizer, 0
        # Without an optimizer no update will come, so no sync waits for one.
        self._deferred_steps_max = _FIRST_DEFERRED_STEPS_MAX if has_optimizer else 0
        # The script has changed its weights between a forward pass and the update, as with weight
        # noise. So only the moment after an update is safe for a sync.
        self.restores_before_updates = False
        self._at_step_start = self._baseline  # of the last deferred step, such as with its noise

        self.is_averaged = False  # the baseline is the result of an average
        self._weights_before_average: WeightSample | None = None  # to recognize a restored backup

    @property
    def parameters(self) -> list[torch.Tensor]:
        """Under FSDP2 these are this rank's shards, which a load may replace."""
        return list(self._sampler.parts())

    @property
    def baseline(self) -> WeightSample:
        return self._baseline

    def sample(self) -> WeightSample:
        return self._sampler.take()

    # --- what the script has done to the present weights ---

    def edit(self, now: WeightSample) -> Edit:
        """The change since the baseline. Its `share` of changed elements is 0 without one."""
        return self.lasting.describe(self._baseline, now)

    def is_perturbed(self, now: WeightSample) -> bool:
        """Whether the weights are edited between a backward pass and its update."""
        # A restored backup is no perturbation, because the caller repairs it.
        if not self._expects_update():
            return False
        return not (now.equals(self._baseline) or self.has_undone_average(now))

    def is_ready_for_update(self, now: WeightSample) -> bool:
        """Whether the script has taken this step's noise back, so that only its usual edit is left.

        Such a script syncs right after its updates, so a clamp behind them is not yet part of the
        baseline, and makes the weights look perturbed.
        """
        if not self.restores_before_updates or self._passes.has_open_graph():
            return False
        return not (now.equals(self._at_step_start) or self.may_be_swapped(now))

    def is_within_step(self) -> bool:
        """Whether the script is between a training pass and the optimizer's update."""
        return self._expects_update() or self._passes.has_open_graph()

    def _expects_update(self) -> bool:
        return self._passes.awaits_update and self.may_defer_sync()

    def may_be_swapped(self, now: WeightSample) -> bool:
        """Whether the edit is unlike the script's usual one, as when it has swapped in an EMA."""
        edit, lasting = self.edit(now), self.lasting
        return bool(edit.share) and edit.may_be_swap(lasting.usual, lasting.update_distance())

    def restored(self, now: WeightSample) -> RestoredWeights | None:
        """Returns a comparison of the present weights with those before and after the last average.

        It shows whether the script has restored a backup. The result is None if there is nothing to
        compare: the baseline is not the result of an average, or the weights still equal it.
        """
        old = self._weights_before_average
        if old is None or not self.is_averaged or now.equals(self._baseline):
            return None
        return RestoredWeights(self.parameters, old, self._baseline, now)

    def has_undone_average(self, now: WeightSample) -> bool:
        """Whether the weights are certainly a backup from before the last average."""
        restored = self.restored(now)
        return restored is not None and restored.is_certain()

    def has_old_weights(self, now: WeightSample) -> bool:
        """Whether the weights lack the last average, be they a backup or only near to one."""
        restored = self.restored(now)
        return restored is not None and (restored.is_certain() or restored.is_near_old_weights())

    # --- syncs ---

    def may_defer_sync(self) -> bool:
        """Whether a sync may still wait for an optimizer update that the hooks have not seen."""
        return self._deferred_steps < self._deferred_steps_max

    def on_deferred_step(self, now: WeightSample) -> None:
        """Counts a step without a sync, and keeps its weights for `check_last_update`."""
        self._deferred_steps += 1
        self._at_step_start = now
        if self._passes.awaits_update:
            self._at_deferred_forward = now

    def on_sync_point(self, now: WeightSample) -> bool:
        """Takes the present edit as lasting.

        Returns whether the script has made a jump, such as a reset, since the last sync point.
        """
        if not now.equals(self._baseline):
            step = self._passes.step
            self._accept_as_lasting(self._baseline, now, step, latest_step=step)
            if self._passes.awaits_update:  # the change is an update that no hook has seen
                self.updates += 1
                self.lasting.add_update(self._baseline, now)
            self.is_averaged = False
        self.lasting.add_to_moving_averages(now)
        self._baseline = self._update_origin = now
        self._at_deferred_forward = None
        has_jumped, self._has_jumped = self._has_jumped, False
        return has_jumped

    def after_sync(self) -> None:
        """Makes the present weights the baseline, so that a sync is not taken for an edit."""
        self._baseline, self._baseline_step = self.sample(), self._passes.step

    # --- optimizer updates ---

    def before_update(self) -> None:
        """Samples the weights as the step's first optimizer finds them, for a later comparison."""
        if self._passes.awaits_update and self._unchecked_update is None:
            self._unchecked_update = _UpdateStart(
                self._baseline, self.sample(), self._baseline_step, self._passes.step
            )

    def after_update(self) -> None:
        """Makes the updated weights the baseline. The hooks work, so syncs may now wait longer."""
        self.after_sync()
        self.lasting.add_update(self._update_origin, self._baseline)  # with the step's sync
        if self._passes.awaits_update:  # further optimizers of the same step do not count
            self.updates += 1
        self._deferred_steps, self._deferred_steps_max = 0, _DEFERRED_STEPS_MAX
        self.has_optimizer = True
        self.is_averaged = False

    def expect_unseen_updates(self) -> None:
        """The update is being captured in a CUDA graph, so no sync may wait for its replays."""
        self._deferred_steps_max = 0

    def check_last_update(self) -> None:
        """Takes the edit that was present as the last update began as lasting.

        Call it before any sync or average.
        """
        start, self._unchecked_update = self._unchecked_update, None
        if start is None or start.baseline.equals(start.weights):
            return
        # `after_update` has measured the edit and the update together. Measure the update alone.
        self.lasting.correct_last_update(start.weights, self._baseline)
        # A forward pass that is a sync point makes its weights the baseline, so any edit came after
        # it. Only a deferred pass can have seen this edit already.
        deferred = self._at_deferred_forward
        was_there_at_forward = deferred is not None and deferred.equals(start.weights)
        # While syncs come at forward passes, this edit came after one, and so after all evaluations
        # and saves of the step before. Otherwise it may be as old as the baseline.
        latest_step = start.baseline_step if self.restores_before_updates else start.step
        # A change between the forward pass and the update could undo a sync at that pass.
        self.restores_before_updates |= not was_there_at_forward
        self._accept_as_lasting(start.baseline, start.weights, start.baseline_step, latest_step)

    # --- averages ---

    def before_average(self, now: WeightSample) -> None:
        """Keeps the weights from before an average, to recognize a restored backup later."""
        if (edit := self.edit(now)).share:
            # A slower machine has yet to make this edit, and will then be compared with this rank.
            # The average also hides it from the next sync point, which would learn it as usual.
            lasting = self.lasting
            remember = lasting.remember_and_learn_usual if edit.is_explained else lasting.remember
            remember(self._passes.step, edit, self._baseline, now)
            self._report_if_large(edit, self._baseline, now)
        self._weights_before_average = now

    def after_average(self, step: int) -> None:
        """Makes the average the baseline, and forgets the edits up to its `step`."""
        self.lasting.forget_through(step)
        self.after_sync()
        self._update_origin = self._baseline
        self.is_averaged = True

    def _accept_as_lasting(
        self, before: WeightSample, after: WeightSample, step: int, latest_step: int
    ) -> None:
        """Takes an edit as a part of the training. It was made from `step` to `latest_step`."""
        self.edits += 1
        edit = self.lasting.describe(before, after)
        if self.lasting.remember_and_learn_usual(step, edit, before, after):
            self._has_jumped, self.jump_step = True, latest_step
        self._report_if_large(edit, before, after)

    def _report_if_large(self, edit: Edit, before: WeightSample, after: WeightSample) -> None:
        """Calls on_large_edit() if the edit moves some parameter far, or changes most elements."""
        if not self.lasting.has_seen_update:  # there is no distance to compare the edit with
            return
        are_replaced = self.lasting.replaced_mask(before, after).tolist()
        replaced = [each for each, is_replaced in zip(self._trained, are_replaced) if is_replaced]
        # While an update is awaited, a change of most elements is probably that update, unseen by
        # the hooks.
        changes_most_elements = edit.is_rewrite and not self._passes.awaits_update
        if replaced or changes_most_elements:
            self._on_large_edit(replaced)
