"""Lets edits of the learning rate, the schedule and other settings take effect on a resume.

A user may stop a training, change the script's optimizer or scheduler, and resume it. But
load_state_dict would bring back the old learning rate and run length. So a checkpoint also stores
the *initial* settings, as the script built them before any training. If the script now builds
others, the schedulers are *replayed* up to the checkpoint's step, once from the old and once from
the new initial settings. hyperparameter_merge.py combines the results with the saved settings.

Mesh creates a Settings before it loads anything, to record the initial ones. A resume then calls
`replaced`, loads the other objects, and calls `follow_edits`. `for_checkpoint` is for each save.
"""

from __future__ import annotations

import logging
import weakref
from typing import TYPE_CHECKING, Any, TypedDict
from collections.abc import Mapping

from .._base.types import StateKey
from .._values.values import tensors_in
from .hyperparameter_merge import find_edits, guess_old_initial, merge
from .hyperparameters import Hyperparameters, ScheduledOptimizer, has_new_function, step_count
from .schedules import unwrap

if TYPE_CHECKING:
    import torch
    from typing_extensions import TypeGuard

_log = logging.getLogger("weightmesh")

_SETTINGS = ".settings"  # the key of the initial settings in a checkpoint's state
# An optimizer creates the state for these only in its first step, so they cannot be turned on
# later. SGD's momentum is an exception.
_NEED_TENSORS = "amsgrad", "centered", "momentum"


class _Initial(TypedDict):
    """The initial settings of one optimizer, as a checkpoint stores them."""

    kind: str  # the optimizer's class
    kinds: dict[StateKey, str]  # the classes of its schedulers
    groups: list[dict[str, Any]]  # this and the next are the fields of Hyperparameters
    schedulers: dict[StateKey, dict[str, Any]]


# For each optimizer: its checkpoint and schedulers, and its settings when a Mesh first saw it. A
# later Mesh of this process must not take the progress since then for an edit.
_first_seen: weakref.WeakKeyDictionary[object, tuple[list[object], _Initial]] = (
    weakref.WeakKeyDictionary()
)


class Settings:
    """Finds the optimizers and schedulers among `parts`, the objects in Mesh's `state`.

    `checkpoint` is the argument of Mesh. It only identifies the job within this process.
    """

    def __init__(self, parts: Mapping[StateKey, object], checkpoint: object) -> None:
        self._optimizers = [
            _OptimizerSettings(name, each, _record_initial(each, str(checkpoint)))
            for name, each in _find_optimizers(parts)
        ]

    def for_checkpoint(self) -> dict[str, dict[StateKey, _Initial]]:
        """The addition to a checkpoint's state: the settings as the script built them."""
        initial = {each.name: each.initial for each in self._optimizers}
        return {_SETTINGS: initial} if initial else {}

    def replaced(self, dicts: Mapping[StateKey, Any]) -> list[StateKey]:
        """The schedulers whose class has changed, and which so must not load the saved `dicts`.

        Raises ValueError if the class of an optimizer has changed.
        """
        stored = dicts.get(_SETTINGS, {})
        known = [each for each in self._optimizers if each.name in stored]
        return [name for each in known for name in each.replaced(stored[each.name])]

    def follow_edits(self, dicts: Mapping[StateKey, Any]) -> None:
        """Applies the edits after `dicts` were loaded. Raises ValueError for an impossible edit."""
        for each in self._optimizers:
            if each.name in dicts:
                each.follow_edits(dicts.get(_SETTINGS, {}).get(each.name), dicts)


class _OptimizerSettings:
    """Applies the edits to one optimizer and its schedulers. `name` is their key in `state`."""

    def __init__(self, name: StateKey, target: ScheduledOptimizer, initial: _Initial) -> None:
        self.name, self._target, self.initial = name, target, initial

    def replaced(self, stored: _Initial) -> list[StateKey]:
        """The schedulers whose class differs from that in the checkpoint's `stored` settings."""
        if stored["kind"] != self.initial["kind"]:
            old, new = stored["kind"], self.initial["kind"]
            raise self._refusal(f"its class was {old}, and is {new} now")
        kinds = self.initial["kinds"]
        return [name for name in kinds if stored["kinds"].get(name, kinds[name]) != kinds[name]]

    def follow_edits(self, stored: _Initial | None, dicts: Mapping[StateKey, Any]) -> None:
        """Finds the edits, and applies them to the optimizer and schedulers that loaded `dicts`.

        `stored` is None for a file of release 0.5 or older.
        """
        target = self._target
        names = [name for name in target.schedulers if name in dicts]  # a new scheduler starts now
        new_initial = Hyperparameters(
            self.initial["groups"], {k: self.initial["schedulers"][k] for k in names}
        )
        saved = target.read()
        if not target.fits(new_initial.groups) or (stored and not target.fits(stored["groups"])):
            return  # the load has already warned that the groups differ
        if stored is None:
            old_initial = self._guess_old_initial(new_initial, saved)
        else:
            old_initial = Hyperparameters(stored["groups"], stored["schedulers"])
        replaced = [name for name in self.replaced(stored) if name in names] if stored else []
        edits = list(find_edits(old_initial, new_initial, replaced))
        has_new_lambda = any(has_new_function(target.schedulers[name]) for name in names)
        if has_new_lambda:
            edits.append("the function of the rate")
        if not edits:
            return
        self._check_tensors(old_initial, new_initial)
        counts = self._replay_counts(new_initial, dicts, replaced)
        # The old schedule can be replayed only if all its classes and functions are still here.
        is_removed = old_initial.schedulers.keys() - set(names)
        can_replay_old = not (replaced or has_new_lambda or is_removed)
        old_replayed = target.replay(old_initial, counts) if can_replay_old else None
        try:
            new_replayed = target.replay(new_initial, counts)
        except (ValueError, ArithmeticError) as error:
            raise self._refusal(f"{', '.join(edits)} does not suit that step ({error})") from None
        for name in replaced:
            # A replaced scheduler has loaded nothing, so its replayed state stands in.
            saved.schedulers[name] = new_replayed.schedulers[name]
        target.write(merge(old_initial, new_initial, old_replayed, new_replayed, saved))
        target.refresh_last_lr(names)
        _log.info("the script has changed %s, and the job goes on with that", ", ".join(edits))

    def _replay_counts(
        self,
        new_initial: Hyperparameters,
        dicts: Mapping[StateKey, object],
        replaced: list[StateKey],
    ) -> dict[StateKey, int | None]:
        """How often to step each scheduler in a replay. None: it cannot be replayed."""
        counts = {name: step_count(dicts[name]) for name in new_initial.schedulers}
        # A replaced scheduler is replayed for as many steps as its predecessor has taken.
        for name in replaced:
            if step_count(new_initial.schedulers[name]) is None:
                counts[name] = None
            elif counts[name] is None:
                raise self._refusal(f"the earlier class of state[{name!r}] counts no steps")
        return counts

    def _guess_old_initial(
        self, new_initial: Hyperparameters, saved: Hyperparameters
    ) -> Hyperparameters:
        guessed, unclear = guess_old_initial(new_initial, saved)
        if unclear:
            _log.warning(
                "state[%r] takes its %s from a checkpoint of an earlier release, which does not "
                "show whether the script was edited. If it was, set that after the Mesh is made",
                self.name,
                " and ".join(sorted(unclear)),
            )
        return guessed

    def _check_tensors(self, old_initial: Hyperparameters, new_initial: Hyperparameters) -> None:
        """Refuses an edit that needs optimizer state which the checkpoint lacks."""
        for old, new in zip(old_initial.groups, new_initial.groups):
            for key in _NEED_TENSORS:
                # A key that the old settings lack does not count as having been off.
                is_turned_on = new.get(key) and not old.get(key, True)
                if is_turned_on and (key, self.initial["kind"]) != ("momentum", "SGD"):
                    raise self._refusal(f"its {key} was {old[key]}, and is {new[key]} now")

    def _refusal(self, cause: str) -> ValueError:
        return ValueError(
            f"state[{self.name!r}] cannot resume from the checkpoint: {cause}. Undo that edit, or "
            'begin a new job with `weightmesh run --start-over` or Mesh(start_over="a new name")'
        )


def _find_optimizers(parts: Mapping[StateKey, object]) -> list[tuple[StateKey, ScheduledOptimizer]]:
    """Each optimizer with its name, or with its first scheduler's if it is not among the parts."""
    found: list[tuple[StateKey, ScheduledOptimizer]] = []

    def find_or_add(name: StateKey, optimizer: torch.optim.Optimizer) -> ScheduledOptimizer:
        for _, each in found:
            # A wrapper has the parameter groups of its optimizer.
            if each.optimizer.param_groups is optimizer.param_groups:
                return each
        added = ScheduledOptimizer(optimizer)
        found.append((name, added))
        return added

    for name, part in parts.items():
        if _has_groups(part):
            find_or_add(name, part)
    for name, part in parts.items():
        # `unwrap` finds the scheduler within a wrapper, such as that of accelerate.
        optimizer = getattr(scheduler := unwrap(part), "optimizer", None)
        if _has_groups(optimizer) and _is_scheduler(scheduler):
            find_or_add(name, optimizer).schedulers[name] = scheduler
    return found


def _record_initial(target: ScheduledOptimizer, checkpoint: str) -> _Initial:
    """The present settings, or those that an earlier Mesh of the same job has recorded."""
    kinds = target.scheduler_class_names()
    groups, schedulers = target.read()
    initial = _Initial(kind=target.class_name(), kinds=kinds, groups=groups, schedulers=schedulers)
    try:
        identity: list[object] = [checkpoint, *map(weakref.ref, target.schedulers.values())]
        seen_identity, seen = _first_seen.get(target.optimizer, ([], initial))
        is_same_job = seen_identity == identity and seen["kinds"] == kinds
        if is_same_job and target.fits(seen["groups"]):
            initial = seen
        _first_seen[target.optimizer] = identity, initial
    except TypeError:  # an object that allows no weak reference
        pass
    return initial


def _has_groups(part: object) -> TypeGuard[torch.optim.Optimizer]:
    """Whether the object has parameter groups, as an optimizer does."""
    groups = getattr(part, "param_groups", None)
    return isinstance(groups, list) and all(isinstance(each, dict) for each in groups)


def _is_scheduler(part: object) -> bool:
    """Tells a scheduler from other objects that have an optimizer. Those store large state."""
    state = part.state_dict() if hasattr(part, "step") and hasattr(part, "state_dict") else None
    if _has_groups(part) or not isinstance(state, dict):
        return False
    levels = state, *(each for each in state.values() if isinstance(each, dict))
    has_groups = any("param_groups" in each for each in levels)
    return not has_groups and all(each.numel() == 1 for each in tensors_in(state))
