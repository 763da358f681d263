"""Progress: keeps the step and the epoch of a transformers Trainer at those of its run.

Several Trainers train one model in a *run*, whose step they share. So a Trainer's step can *jump*:
forwards when it joins late or skips steps to keep up, and backwards when it rejoins a run that is
behind it. This module also predicts the steps at which the Trainer evaluates or saves.
"""

from __future__ import annotations

import enum
import math
from collections.abc import Sized

from transformers import DefaultFlowCallback, Trainer, TrainerControl

from ._framework_replica import next_multiple


class _Jumps(enum.IntEnum):
    """How the step has jumped so far. The value only grows."""

    NONE = 0
    ONLY_FORWARDS = 1
    SOME_BACKWARDS = 2


class Progress:
    """Serves one call of Trainer.train, which reads its batches from `loader`."""

    def __init__(self, trainer: Trainer, loader: Sized) -> None:
        self._trainer, self._args, self._state = trainer, trainer.args, trainer.state
        self._batches = _length(loader)  # of an epoch; 0: unknown
        self._epoch_steps = math.ceil(self._batches / self._args.gradient_accumulation_steps)
        self._jumps = _Jumps.NONE

    @property
    def has_gone_back(self) -> bool:
        """Whether the Trainer may need more epochs than it has planned."""
        return self._jumps == _Jumps.SOME_BACKWARDS

    @property
    def has_shifted_epochs(self) -> bool:
        """Whether the loader's passes may end at other steps than the run's epochs do."""
        return self._jumps != _Jumps.NONE and self._epoch_steps > 0

    def evaluates_or_saves_at(self, step: int, with_saves: bool) -> bool:
        """Without `with_saves`, only evaluations count."""
        return any(step % each == 0 for each in self._intervals(with_saves))

    def next_stop(self) -> int:
        """The next step that must not be skipped: an evaluation, a save or an epoch's end."""
        intervals = [self._epoch_steps, *self._intervals(with_saves=True)]
        stops = [next_multiple(self._state.global_step, each) for each in intervals if each]
        return int(min([self._state.max_steps, *stops]))

    def move_to(self, step: int) -> None:
        """After a step: moves the Trainer, and redoes its log, evaluate and save decisions."""
        args, state, control = self._args, self._state, self._trainer.control
        counted = state.global_step
        if counted != step:
            flow = DefaultFlowCallback()
            outdated = flow.on_step_end(args, state, TrainerControl())  # what the old step caused
            for flag in "should_evaluate", "should_save", "should_training_stop":
                if getattr(outdated, flag):
                    setattr(control, flag, False)
            self.set_step(step)
            flow.on_step_end(args, state, control)
            if args.logging_strategy == "steps":
                # Log now if the jump has passed a step at which the Trainer would have logged.
                control.should_log |= next_multiple(counted, state.logging_steps) <= step
        if self.has_shifted_epochs:
            self._set_epoch()
            control.should_epoch_stop |= state.global_step % self._epoch_steps == 0

    def set_step(self, step: int) -> None:
        """Sets only the Trainer's counters."""
        jump = step - self._state.global_step
        if jump == 0:
            return
        self._state.global_step += jump
        self._jumps = max(self._jumps, _Jumps.SOME_BACKWARDS if jump < 0 else _Jumps.ONLY_FORWARDS)
        self._set_epoch()
        # The Trainer divides its summed loss by the steps since these two, so they must jump along.
        for name in "_globalstep_last_logged", "_initial_global_step":
            if hasattr(self._trainer, name):
                setattr(self._trainer, name, getattr(self._trainer, name) + jump)

    def _set_epoch(self) -> None:
        if self._epoch_steps:
            epochs, steps = divmod(self._state.global_step, self._epoch_steps)
            batches = steps * self._args.gradient_accumulation_steps
            self._state.epoch = epochs + batches / self._batches

    def _intervals(self, with_saves: bool) -> list[int]:
        """The periods, in steps, of the Trainer's evaluations and, if asked, of its checkpoints."""
        args, state = self._args, self._state
        save_strategy = args.save_strategy if with_saves else "no"
        intervals = [
            self._epoch_steps if "epoch" in (save_strategy, args.eval_strategy) else 0,
            state.save_steps if save_strategy == "steps" else 0,
            state.eval_steps if args.eval_strategy == "steps" else 0,
        ]
        return [int(each) for each in intervals if each]


def _length(loader: Sized) -> int:
    try:
        return len(loader)
    except TypeError:  # a stream
        return 0
