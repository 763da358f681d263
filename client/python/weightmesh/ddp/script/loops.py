"""Loop: what `weightmesh run --ddp` knows about the loop that trains the model.

A script's own loop reveals nothing. The Trainer of transformers or Lightning reports its step, its
length and its loss, and can write a checkpoint on request.

A Trainer can also be moved to another step. That lets a *late* machine join a job that is already
training: one of the other machines sends its *position*, the state of its Trainer, and the late
machine goes on from there. The weights and the optimizers' state arrive separately.

`find_loop` is called when the script wraps its model. A late machine then calls `join_at_start`,
and a training machine answers it with `position`.
"""

from __future__ import annotations

import contextlib
import itertools
import math
import os
import re
import struct
import sys
import traceback
import weakref
from typing import TYPE_CHECKING, Any, Callable

from torch.optim import Optimizer

from ..._base.types import Stateful
from ..._ranks.ranks import Ranks
from ...integrations import _lightning_position as positions
from ...integrations._saving import replaced, save_with_lightning, save_with_transformers
from ..base.call_site import CallSite

if TYPE_CHECKING:
    from transformers.trainer_callback import ExportableState

# The attribute of a Trainer that holds its ResumeMarker. That keeps a small file, which names the
# checkpoint from which the next start resumes. resume_hooks.py sets the attribute.
RESUME_MARKER = "_weightmesh_resume_marker"
# The usual names under which a LightningModule logs its training loss.
_TRAINING_LOSS = re.compile(r"(train(ing)?.)?loss(.train)?(_step)?", re.IGNORECASE)
# A tree of plain values and tensors, whose form each Loop chooses.
Position = Any
_Trainer = Any  # of transformers or Lightning; both are optional, so their types are not imported


class Loop:
    """A script's own loop, and the base class for frameworks.

    The methods are called at the first forward pass of a step.
    """

    is_framework = False
    is_joinable = False  # a late machine can move it to the position of the others

    def step(self) -> int:
        return 0

    def length(self) -> int:
        """The last step of the training, or 0 if that is unknown."""
        return 0

    def logged_loss(self) -> float | None:
        """The newest training loss, if it is time to show one."""
        return None

    def checkpoint_folder(self) -> str:
        """The path or URL below which `save` writes."""
        raise NotImplementedError

    def save(self, ranks: Ranks, is_last: bool) -> str:
        """Writes the framework's checkpoint. All ranks call it, and all get its path or the error.

        If it `is_last`, the next start resumes from it.
        """
        raise NotImplementedError

    def predict_next_gather(self, site: CallSite) -> bytes:
        """This rank's data for the all-gather after the one at `site`; empty if it is not known.

        Both can then be sent together, which saves a round trip.
        """
        return b""

    def position(self) -> Position:
        """Returns all that a late machine needs besides the weights and the optimizers."""

    def join_at_start(self, join: Callable[[], Position]) -> None:
        """On a late machine: arranges that the training begins by calling join().

        join() enters the job and returns the others' position, to which the loop then moves.
        """


def find_loop() -> Loop:
    """Looks for a framework's Trainer among the callers, while the model is being wrapped.

    The Loop does not keep the Trainer alive, because the script may delete that to free its GPU.
    """
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = frame.f_globals.get("__name__", "")
        if module == "transformers.trainer" and "self" in frame.f_locals:
            return _Transformers(weakref.proxy(frame.f_locals["self"]))
        is_lightning = module.endswith(".trainer.trainer") and "lightning" in module
        if is_lightning and "self" in frame.f_locals:
            return _Lightning(weakref.proxy(frame.f_locals["self"]))
    return Loop()


def _noting_for_resume(trainer: _Trainer, is_last: bool) -> contextlib.AbstractContextManager[None]:
    """A context in which a saved checkpoint becomes the one to resume from, if it `is_last`."""
    marker = getattr(trainer, RESUME_MARKER, None)
    # An active marker records the next checkpoint that is saved.
    return replaced(marker, is_active=is_last) if marker else contextlib.nullcontext()


def _rates(optimizers: list[Optimizer]) -> list[object]:
    return [group.get("lr") for each in optimizers for group in each.param_groups]


def _set_rates(optimizers: list[Optimizer], rates: list[object]) -> None:
    for group, rate in zip((group for each in optimizers for group in each.param_groups), rates):
        group["lr"] = rate


class _Transformers(Loop):
    """The loop of transformers.Trainer."""

    is_framework = True
    # The Trainer's private attributes from which it computes the mean losses that it logs.
    _LOSS_COUNTERS = "_globalstep_last_logged", "_total_loss_scalar", "_initial_global_step"

    def __init__(self, trainer: _Trainer) -> None:
        self._trainer = trainer
        self.is_joinable = hasattr(trainer, "_run_epoch")  # from 5.3 on

    def step(self) -> int:
        return int(self._trainer.state.global_step)

    def length(self) -> int:
        return int(self._trainer.state.max_steps)

    def logged_loss(self) -> float | None:
        history = reversed(self._trainer.state.log_history)
        entries = itertools.takewhile(lambda each: each.get("step") == self.step(), history)
        return next((float(each["loss"]) for each in entries if "loss" in each), None)

    def checkpoint_folder(self) -> str:
        return str(self._trainer.args.output_dir)

    def save(self, ranks: Ranks, is_last: bool) -> str:
        trainer = self._trainer
        # Usually only global rank 0 saves. If that is lost, the lowest present rank must.
        stands_in = ranks.rank == 0 and not trainer.args.should_save
        saves_here = trainer.args.save_on_each_node or stands_in
        settings = replaced(trainer.args, save_only_model=False, save_on_each_node=saves_here)
        # `save_pretrained` checks the rank once more, and would leave the weights out in silence.
        model = getattr(trainer.model, "_orig_mod", trainer.model)  # inside torch.compile
        on_any_rank = replaced(model, should_save_on_this_rank=bool)
        with settings, on_any_rank, _noting_for_resume(trainer, is_last):
            return save_with_transformers(
                trainer, ranks, lambda: trainer._save_checkpoint(trainer.model, None)
            )

    def predict_next_gather(self, site: CallSite) -> bytes:
        """For each line of its log, the Trainer gathers the loss, and then its count of FLOPs."""
        own = [name for file, _, name in site.frames if file.endswith("transformers/trainer.py")]
        # The innermost Trainer method is the one that logs, and it is gathering the loss.
        is_loss = own[:1] == ["_maybe_log_save_evaluate"] and "nested_gather" in str(site.functions)
        return struct.pack("f", self._trainer.current_flos) if is_loss else b""

    def _stateful(self) -> list[ExportableState]:
        """The callbacks that have a state of their own, such as that of early stopping."""
        kind = sys.modules["transformers.trainer_callback"].ExportableState
        return [each for each in self._trainer.callback_handler.callbacks if isinstance(each, kind)]

    def position(self) -> Position:
        trainer = self._trainer
        return {
            # Whether a process is rank 0 must not be copied to another machine.
            "state": {k: x for k, x in vars(trainer.state).items() if "process_zero" not in k},
            "sums": {k: getattr(trainer, k) for k in self._LOSS_COUNTERS if hasattr(trainer, k)},
            "loss": float(trainer._tr_loss),
            "scheduler": trainer.lr_scheduler.state_dict(),
            "rates": _rates([trainer.optimizer]),
            "callbacks": [each.state().get("attributes", {}) for each in self._stateful()],
        }

    def _take(self, position: Position) -> None:
        """Sets the Trainer's state to the result of another machine's `position`."""
        trainer: Any = self._trainer
        vars(trainer.state).update(position["state"])
        # The other machine's best checkpoint may not exist on this disk.
        if not os.path.isdir(trainer.state.best_model_checkpoint or ""):
            trainer.state.best_model_checkpoint = None
        vars(trainer).update(position["sums"])
        trainer._tr_loss.fill_(position["loss"])
        trainer.lr_scheduler.load_state_dict(position["scheduler"])
        _set_rates([trainer.optimizer], position["rates"])
        for callback, attributes in zip(self._stateful(), position["callbacks"]):
            vars(callback).update(attributes)

    def join_at_start(self, join: Callable[[], Position]) -> None:
        """Replaces the Trainer's `_run_epoch` until it reaches the others' epoch.

        The Trainer skips epochs and batches as if it resumed, so this rank reads the same samples
        as it would under torchrun.
        """
        trainer, run_epoch, has_joined = self._trainer, self._trainer._run_epoch, False

        def skip_to_others(*, epoch: int, **given: Any) -> None:
            nonlocal has_joined
            if not has_joined:
                has_joined = True
                self._take(join())
            epochs, steps = divmod(self.step(), given["num_update_steps_per_epoch"])
            if epoch < epochs:
                return
            del trainer._run_epoch  # later epochs use the Trainer's own method again
            trainer.args.ignore_data_skip = False
            given.update(
                resume_from_checkpoint=os.devnull,  # a path that has no random state to load
                epochs_trained=epoch,
                steps_trained_in_current_epoch=steps * trainer.args.gradient_accumulation_steps,
            )
            run_epoch(epoch=epoch, **given)

        trainer._run_epoch = skip_to_others


class _Lightning(Loop):
    """The loop of Lightning's Trainer."""

    is_framework = is_joinable = True

    def __init__(self, trainer: _Trainer) -> None:
        self._trainer = trainer

    def step(self) -> int:
        return positions.read_position(self._trainer).step

    def length(self) -> int:
        last = positions.last_step(self._trainer, positions.read_position(self._trainer))
        return int(last) if math.isfinite(last) else 0

    def logged_loss(self) -> float | None:
        """Reads the private metrics. The public ones are computed anew, perhaps by a collective."""
        if self.step() % (self._trainer.log_every_n_steps or 1):
            return None
        metrics = getattr(self._trainer._logger_connector, "_callback_metrics", {})
        # The longest matching name is the most specific, such as "train_loss_step".
        names = sorted(filter(_TRAINING_LOSS.fullmatch, metrics), key=len)
        return float(metrics[names[-1]]) if names else None

    def checkpoint_folder(self) -> str:
        callback = self._trainer.checkpoint_callback
        return str(getattr(callback, "dirpath", None) or self._trainer.default_root_dir)

    def save(self, ranks: Ranks, is_last: bool) -> str:
        trainer, path = self._trainer, os.path.join(self.checkpoint_folder(), "last.ckpt")
        with _noting_for_resume(trainer, is_last):
            save_with_lightning(trainer, ranks, path)
        return path

    def _parts(self) -> dict[str | int, Stateful]:
        """The callbacks by their keys, and the learning rate schedulers by their numbers."""
        schedulers = enumerate(each.scheduler for each in self._trainer.lr_scheduler_configs)
        return {**{each.state_key: each for each in self._trainer.callbacks}, **dict(schedulers)}

    def position(self) -> Position:
        states = {name: part.state_dict() for name, part in self._parts().items()}
        return [*positions.read_position(self._trainer)], states, _rates(self._trainer.optimizers)

    def join_at_start(self, join: Callable[[], Position]) -> None:
        trainer, strategy = self._trainer, self._trainer.strategy

        def move(*arguments: object) -> None:
            """Runs once, in place of the strategy's hook before the first batch."""
            del strategy.on_train_batch_start
            position, states, rates = join()
            # Sets Lightning's counters of epochs, batches and steps.
            positions.move(trainer, positions.Position(*position), is_before_batch=True)
            for name, part in self._parts().items():
                if states.get(name):
                    part.load_state_dict(states[name])
            _set_rates(trainer.optimizers, rates)
            strategy.on_train_batch_start(*arguments)

        strategy.on_train_batch_start = move
