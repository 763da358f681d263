"""Lets edits of the learning rate, the schedule and other settings take effect on a resume.

A user may stop a training, change the script's optimizer or scheduler, and resume it. But
load_state_dict would bring back the old learning rate and run length. So a checkpoint also stores
the settings as the script *built* them, before any training. A setting counts as edited if the
script now builds another value. The code uses five versions of the settings:

- `was`: as the script that wrote the checkpoint built them.
- `built`: as the present script builds them.
- `saved`: as the checkpoint has them, at its step.
- `old`: what `was` leads to at that step. If `saved` differs, the script changed the value while it
  ran, and that change is kept.
- `new`: what `built` leads to at that step.

`old` and `new` are found by replaying all steps of the schedulers. That happens only after an edit.

Mesh creates a Settings before it loads anything, which records `built`. A resume then calls
`replaced`, loads the other objects, and calls `follow_edits`. `for_checkpoint` is for each save.
"""

from __future__ import annotations

import logging
import math
import warnings
import weakref
from typing import Any, Iterator, Mapping, NamedTuple

from .objects import CodeRestorer, Split
from .schedules import copy_containers, get_rates, unwrap
from .values import is_tensor, tensors_in

_log = logging.getLogger("weightmesh")

_SETTINGS = ".settings"  # the key of `built` in a checkpoint's state
# Keys of a parameter group that never count as edits. The flags choose an implementation, and the
# loaded tensors are on the device that the saved one needs.
_NO_SETTINGS = "params", "param_names", "foreach", "fused", "capturable", "differentiable"
# An optimizer creates the state for these only in its first step, so they cannot be turned on
# later. SGD's momentum is an exception.
_NEED_TENSORS = "amsgrad", "centered", "momentum"
# Settings that training never changes. Old files lack `was`, but for these it equals `saved`.
_CONSTANTS = {
    *("initial_lr", "max_lr", "min_lr", "base_lrs", "max_lrs", "min_lrs", "T_max", "T_0", "T_mult"),
    *("eta_min", "total_steps", "total_iters", "step_size", "milestones", "_milestones", "gamma"),
    *("factor", "start_factor", "end_factor", "power", "patience", "_schedule_phases"),
}
_CLOSE = 1e-6  # a relative tolerance, because a rate may be a float32 tensor

_Dict = Mapping[str, Any]  # one parameter group, or the state_dict of one scheduler

# For each optimizer: its checkpoint and schedulers, and its settings when a Mesh first saw it. A
# later Mesh of this process must not take the progress since then for an edit.
_first_seen: weakref.WeakKeyDictionary[Any, tuple[list[Any], Any]] = weakref.WeakKeyDictionary()


class _Values(NamedTuple):
    """The settings of one optimizer and its schedulers, as plain data."""

    groups: list[dict[str, Any]]  # the parameter groups, without their parameters
    schedulers: dict[Any, Any]  # their state_dicts, by their names in `state`


class Settings:
    """Finds the optimizers and schedulers among `parts`, the objects in Mesh's `state`.

    `checkpoint` is the argument of Mesh. It only identifies the job within this process.
    """

    def __init__(self, parts: Mapping[Any, Any], checkpoint: object) -> None:
        self._units: list[_Unit] = []
        for name, part in parts.items():
            if _has_groups(part) and self._unit_of(part) is None:
                self._units.append(_Unit(name, part, {}))
        for name, part in parts.items():
            # `unwrap` finds the scheduler within a wrapper, such as that of accelerate.
            optimizer = getattr(scheduler := unwrap(part), "optimizer", None)
            if _has_groups(optimizer) and _is_scheduler(scheduler):
                unit = self._unit_of(optimizer)
                if unit is None:  # only the scheduler is in `state`
                    unit = _Unit(name, optimizer, {})
                    self._units.append(unit)
                unit.schedulers[name] = scheduler
        for unit in self._units:
            unit.note_first(str(checkpoint))

    def _unit_of(self, optimizer: Any) -> _Unit | None:
        groups = optimizer.param_groups  # a wrapper has those of its optimizer
        return next((each for each in self._units if each.optimizer.param_groups is groups), None)

    def for_checkpoint(self) -> dict[str, Any]:
        """The addition to a checkpoint's state: the settings as the script built them."""
        return {_SETTINGS: {each.name: each.built for each in self._units}} if self._units else {}

    def replaced(self, dicts: Mapping[Any, Any]) -> list[Any]:
        """The schedulers whose class has changed, and which so must not load the saved `dicts`.

        Raises ValueError if the class of an optimizer has changed.
        """
        stored = dicts.get(_SETTINGS, {})
        units = [each for each in self._units if each.name in stored]
        return [name for each in units for name in each.replaced(stored[each.name])]

    def follow_edits(self, dicts: Mapping[Any, Any]) -> None:
        """Applies the edits after `dicts` were loaded. Raises ValueError for an impossible edit."""
        for unit in self._units:
            if unit.name in dicts:
                unit.follow_edits(dicts.get(_SETTINGS, {}).get(unit.name), dicts)


class _Unit:
    """One optimizer with its schedulers. `name` is the key in `state` of the first of them."""

    def __init__(self, name: Any, optimizer: Any, schedulers: dict[Any, Any]) -> None:
        self.name, self.optimizer, self.schedulers = name, optimizer, schedulers
        # The fields of _Values, the optimizer's class as "kind", and the schedulers' as "kinds".
        self.built: dict[str, Any] = {}

    def note_first(self, checkpoint: str) -> None:
        """Records `built`: the present settings, or those that an earlier Mesh recorded."""
        kinds = {name: _kind(each) for name, each in self.schedulers.items()}
        inner = getattr(self.optimizer, "optimizer", self.optimizer)
        self.built = {"kind": type(inner).__name__, "kinds": kinds, **self._read()._asdict()}
        try:
            identity = [checkpoint, *map(weakref.ref, self.schedulers.values())]
            seen_identity, built = _first_seen.get(self.optimizer, ([], self.built))
            is_same_job = seen_identity == identity and built["kinds"] == kinds
            if is_same_job and self._fits(built["groups"]):
                self.built = built
            _first_seen[self.optimizer] = identity, self.built
        except TypeError:  # an object that allows no weak reference
            pass

    def replaced(self, stored: Mapping[str, Any]) -> list[Any]:
        """The schedulers whose class differs from that in `stored`, the checkpoint's `built`."""
        if stored["kind"] != self.built["kind"]:
            raise self._refusal(f"its class was {stored['kind']}, and is {self.built['kind']} now")
        kinds = self.built["kinds"]
        return [name for name in kinds if stored["kinds"].get(name, kinds[name]) != kinds[name]]

    def follow_edits(self, stored: Mapping[str, Any] | None, dicts: Mapping[Any, Any]) -> None:
        """Finds the edits, and applies them to the optimizer and schedulers that loaded `dicts`.

        `stored` is the checkpoint's copy of `built`; None for a file of release 0.5 or older.
        """
        names = [name for name in self.schedulers if name in dicts]  # a new scheduler starts now
        built = _Values(self.built["groups"], {k: self.built["schedulers"][k] for k in names})
        saved = self._read()
        if stored is None:
            was = self._guess(built, saved)
        else:
            was = _Values(stored["groups"], stored["schedulers"])
        if not (self._fits(was.groups) and self._fits(built.groups)):
            return  # the load has already warned that the groups differ
        replaced = [name for name in self.replaced(stored) if name in names] if stored else []
        edits = list(_differences(was, built, replaced))
        has_new_function = any(_has_new_function(self.schedulers[name]) for name in names)
        if has_new_function:
            edits.append("the function of the rate")
        if not edits:
            return
        self._check_tensors(was, built)
        # How often to step each scheduler in a replay. None: it cannot be replayed.
        counts = {name: _count(dicts[name]) for name in names}
        # A replaced scheduler is replayed for as many steps as its predecessor has taken.
        for name in replaced:
            if _count(built.schedulers[name]) is None:
                counts[name] = None
            elif counts[name] is None:
                raise self._refusal(f"the earlier class of state[{name!r}] counts no steps")
        # The old schedule can be replayed only if all its classes and functions are still here.
        is_removed = was.schedulers.keys() - set(names)
        can_replay_old = not (replaced or has_new_function or is_removed)
        old = self._replay(was, counts) if can_replay_old else None
        try:
            new = self._replay(built, counts)
        except (ValueError, ArithmeticError) as error:
            raise self._refusal(f"{', '.join(edits)} does not suit that step ({error})") from None
        for name in replaced:
            # A replaced scheduler has loaded nothing, so its replayed state stands in.
            saved.schedulers[name] = new.schedulers[name]
        self._write(self._merge(was, built, old, new, saved))
        for name in names:
            if hasattr(self.schedulers[name], "_last_lr"):
                self.schedulers[name]._last_lr = get_rates(self.optimizer)
        _log.info("the script has changed %s, and the job goes on with that", ", ".join(edits))

    def _merge(
        self, was: _Values, built: _Values, old: _Values | None, new: _Values, saved: _Values
    ) -> _Values:
        """The settings to go on with. `old` is None if the old schedule cannot be replayed."""
        groups = []
        for k, saved_group in enumerate(saved.groups):
            # Without a replay, assume that the script has not changed the rate at run time.
            old_group = old.groups[k] if old else {**was.groups[k], "lr": saved_group.get("lr")}
            group = _merge(was.groups[k], built.groups[k], old_group, new.groups[k], saved_group)
            rates = saved_group.get("lr"), old_group.get("lr"), new.groups[k].get("lr")
            if all(isinstance(each, (int, float)) for each in rates):
                group["lr"] = _merge_rate(*rates)
            groups.append(group)
        states = {}
        for name, new_state in new.schedulers.items():
            was_state, saved_state = was.schedulers.get(name, {}), saved.schedulers[name]
            old_state = old.schedulers.get(name, saved_state) if old else saved_state
            if _count(saved_state) is None:  # its steps could not be replayed
                old_state = was_state
            built_state = built.schedulers[name]
            states[name] = _merge(was_state, built_state, old_state, new_state, saved_state)
        return _Values(groups, states)

    def _guess(self, built: _Values, saved: _Values) -> _Values:
        """Reconstructs `was` for a file that does not store it."""
        if not self._fits(built.groups):
            return built
        groups = [_with_constants(*pair) for pair in zip(built.groups, saved.groups)]
        states = {k: _with_constants(x, saved.schedulers[k]) for k, x in built.schedulers.items()}
        unclear = set()  # settings that differ, either by an edit or by a change at run time
        keys = {"weight_decay", "eps"}
        if not states:  # a scheduler would explain a difference in these
            keys |= {"lr", "betas", "momentum"}
        for guessed, own, loaded in zip(groups, built.groups, saved.groups):
            # A warm-up begins at a fraction of `initial_lr`. Assume that the fraction was the same.
            if own.get("initial_lr") and own.get("lr") is not None and guessed["initial_lr"]:
                guessed["lr"] = own["lr"] * guessed["initial_lr"] / own["initial_lr"]
            common = keys & own.keys() & loaded.keys()
            unclear |= {key for key in common if not _is_same(own[key], loaded[key])}
        if unclear:
            _log.warning(
                "state[%r] takes its %s from a checkpoint of an earlier release, which does not "
                "show whether the script was edited. If it was, set that after the Mesh is made",
                self.name,
                " and ".join(sorted(unclear)),
            )
        return _Values(groups, states)

    def _check_tensors(self, was: _Values, built: _Values) -> None:
        """Refuses an edit that needs optimizer state which the checkpoint lacks."""
        for old, new in zip(was.groups, built.groups):
            for key in _NEED_TENSORS:
                is_turned_on = new.get(key) and not old.get(key, True)
                if is_turned_on and (key, self.built["kind"]) != ("momentum", "SGD"):
                    raise self._refusal(f"its {key} was {old[key]}, and is {new[key]} now")

    def _refusal(self, cause: str) -> ValueError:
        return ValueError(
            f"state[{self.name!r}] cannot resume from the checkpoint: {cause}. Undo that edit, or "
            'begin a new job with `weightmesh run --start-over` or Mesh(start_over="a new name")'
        )

    def _fits(self, groups: list[Any]) -> bool:
        """Whether the optimizer has as many parameter groups as `groups`."""
        return len(groups) == len(self.optimizer.param_groups)

    def _read(self) -> _Values:
        """A plain copy of the present settings of the optimizer and its schedulers."""
        groups = [
            {k: x for k, x in _plain(_without(group, _NO_SETTINGS)).items() if _is_setting(x)}
            for group in self.optimizer.param_groups
        ]
        # Split leaves out the functions, such as the lambdas of LambdaLR.
        states = {k: _plain(Split(x.state_dict()).data) for k, x in self.schedulers.items()}
        return _Values(groups, states)

    def _write(self, values: _Values) -> None:
        """The inverse of `_read`. The schedulers keep their own functions and tensors."""
        for name, state in values.schedulers.items():
            if name in self.schedulers:
                own = self.schedulers[name].state_dict()
                # CodeRestorer puts the scheduler's own functions back.
                state = _with_tensors(CodeRestorer(own).join(copy_containers(state), None), own)
                self.schedulers[name].load_state_dict(state)
        for group, settings in zip(self.optimizer.param_groups, values.groups):
            for key, value in settings.items():
                # In place, because a compiled optimizer has its address.
                if is_tensor(group.get(key)):
                    group[key].fill_(value)
                elif not _is_same(_plain(group.get(key)), value) or key == "lr":
                    group[key] = _with_tensors(value, group.get(key))

    def _replay(self, first: _Values, counts: Mapping[Any, int | None]) -> _Values:
        """Resets the schedulers to `first`, steps them to `counts`, and returns the result."""
        self._write(first)
        moves = {
            name: count - (_count(first.schedulers[name]) or 0)
            for name, count in counts.items()
            if count is not None and name in first.schedulers
        }
        most = max(moves.values(), default=0)
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # PyTorch warns that no optimizer step came first
            for k in range(most):
                # Interleave them evenly, because one may count steps and another epochs.
                for name, count in moves.items():
                    # True in exactly `count` of the `most` iterations, at even intervals.
                    if (k + 1) * count // most > k * count // most:
                        self.schedulers[name].step()
        groups, states = self._read()
        return _Values(groups, {name: states[name] for name in counts})


def _merge(was: _Dict, built: _Dict, old: _Dict, new: _Dict, saved: _Dict) -> dict[str, Any]:
    """Takes each value from `new`, unless the script changed it at run time and did not edit it."""
    merged = dict(saved)
    for key in built.keys() & new.keys():
        is_edited = not _is_same(was.get(key), built[key])
        if is_edited or key not in saved or _is_same(old.get(key), saved[key]):
            merged[key] = new[key]
    return merged


def _merge_rate(saved: Any, old: Any, new: Any) -> Any:
    """Merges a learning rate. A decay by the script or on a plateau scales the new rate, too.

    `saved` may already equal `new`, if the state has come from a peer.
    """
    if _is_same(old, new):
        return saved
    is_unscaled = _is_same(saved, old) or _is_same(saved, new)
    return new if is_unscaled or not old else new * saved / old


def _differences(was: _Values, built: _Values, replaced: list[Any]) -> Iterator[str]:
    """The names of the edited settings, for the log."""
    pairs = [*zip(was.groups, built.groups)]
    for name, state in was.schedulers.items():
        if name in replaced or name not in built.schedulers:
            yield f"the scheduler state[{name!r}]"
        else:
            pairs.append((state, built.schedulers[name]))
    found = {k for old, new in pairs for k in old if k in new and not _is_same(old[k], new[k])}
    yield from sorted(map(str, found - {"_last_lr"}))


def _has_new_function(scheduler: Any) -> bool:
    """Detects an edited LambdaLR function. The checkpoint lacks it, but has its last result."""
    if any(map(_has_new_function, getattr(scheduler, "_schedulers", ()))):
        return True
    if "LambdaLR" not in (kind.__name__ for kind in type(scheduler).__mro__):
        return False
    # The scheduler has loaded the checkpoint, so `_last_lr` is the old function's result.
    rows = zip(scheduler.lr_lambdas, scheduler.base_lrs, getattr(scheduler, "_last_lr", ()))
    return scheduler.last_epoch > 0 and any(
        not _is_same(float(base * function(scheduler.last_epoch)), float(rate))
        for function, base, rate in rows
        if not getattr(function, "__dict__", None)  # a callable object may count its calls
    )


def _count(state: Any) -> int | None:
    """How often a scheduler has stepped. None if it needs an argument, like ReduceLROnPlateau."""
    if not isinstance(state, Mapping) or "patience" in state:
        return None
    if "last_epoch" not in state and state.get("_schedulers"):  # ChainedScheduler
        return _count(state["_schedulers"][0])
    return int(state["last_epoch"]) if "last_epoch" in state else None


def _kind(scheduler: Any) -> str:
    """The name of the scheduler's class, with those of the schedulers that it combines."""
    inner = ", ".join(map(_kind, getattr(scheduler, "_schedulers", ())))
    return type(scheduler).__name__ + (f"({inner})" if inner else "")


def _with_constants(own: Any, saved: Any) -> Any:
    """Our `own` settings, with the _CONSTANTS taken from `saved`."""
    result = {key: saved.get(key, x) if key in _CONSTANTS else x for key, x in own.items()}
    if len(own.get("_schedulers", ())) == len(saved.get("_schedulers", ())) > 0:
        result["_schedulers"] = list(map(_with_constants, own["_schedulers"], saved["_schedulers"]))
    return result


def _has_groups(part: object) -> bool:
    """Whether the object has parameter groups, as an optimizer does."""
    groups = getattr(part, "param_groups", None)
    return isinstance(groups, list) and all(isinstance(each, dict) for each in groups)


def _is_scheduler(part: Any) -> bool:
    """Tells a scheduler from other objects that have an optimizer. Those store large state."""
    state = part.state_dict() if hasattr(part, "step") and hasattr(part, "state_dict") else None
    if _has_groups(part) or not isinstance(state, dict):
        return False
    levels = state, *(each for each in state.values() if isinstance(each, dict))
    has_groups = any("param_groups" in each for each in levels)
    return not has_groups and all(each.numel() == 1 for each in tensors_in(state))


def _without(values: Mapping[str, Any], keys: tuple[str, ...]) -> dict[str, Any]:
    return {key: value for key, value in values.items() if key not in keys}


def _is_setting(value: Any) -> bool:
    """Whether the value is a number, a string, None, or a sequence of those."""
    if type(value) in (list, tuple):
        return all(map(_is_setting, value))
    return value is None or type(value) in (bool, int, float, str)


def _plain(value: Any) -> Any:
    """A copy, with numbers in place of tensors that hold one."""
    if type(value) in (list, tuple):
        return type(value)(map(_plain, value))
    if isinstance(value, dict):
        value = copy_containers(value)
        for key in value:
            value[key] = _plain(value[key])
    elif hasattr(value, "item") and math.prod(getattr(value, "shape", (0,))) == 1:
        return value.item()
    return value


def _with_tensors(value: Any, own: Any) -> Any:
    """Undoes `_plain` where `own` has a tensor."""
    if is_tensor(own) and isinstance(value, (int, float)):
        return own.new_full(own.shape, value)
    if isinstance(value, dict) and isinstance(own, dict):
        for key in value.keys() & own.keys():
            value[key] = _with_tensors(value[key], own[key])
    elif type(value) in (list, tuple) and type(own) is type(value) and len(own) == len(value):
        return type(value)(map(_with_tensors, value, own))
    return value


def _is_same(first: Any, second: Any) -> bool:
    """Compares nested values, with a tolerance for floats. Two NaNs count as the same."""
    if isinstance(first, Mapping) and isinstance(second, Mapping):
        return first.keys() == second.keys() and all(_is_same(first[k], second[k]) for k in first)
    if isinstance(first, (list, tuple)) and isinstance(second, (list, tuple)):
        return len(first) == len(second) and all(map(_is_same, first, second))
    if isinstance(first, float) and isinstance(second, (int, float)):
        are_nan = first != first and second != second
        return math.isclose(first, second, rel_tol=_CLOSE) or are_nan
    if hasattr(first, "tolist") or hasattr(second, "tolist"):
        return _is_same(*(x.tolist() if hasattr(x, "tolist") else x for x in (first, second)))
    return bool(first == second)
