"""Merges the hyperparameters in a checkpoint with the user's later edits of the script.

It is a three-way merge on plain data. *Old* is the script that wrote the checkpoint, and *new* the
present one. For each, *initial* values are those that it builds before any training, and *replayed*
values are what its schedulers make of those by the checkpoint's step.

- A value is *edited* if its old and new initial values differ. The edit wins.
- If the *saved* value differs from the old replayed one, the script changed it while it ran. That
  change is kept.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Iterator, Mapping

from .._base.types import StateKey
from .hyperparameters import Hyperparameters, is_close, step_count

# Settings that training never changes, so that their saved values equal the old initial ones.
_CONSTANTS = {
    *("initial_lr", "max_lr", "min_lr", "base_lrs", "max_lrs", "min_lrs", "T_max", "T_0", "T_mult"),
    *("eta_min", "total_steps", "total_iters", "step_size", "milestones", "_milestones", "gamma"),
    *("factor", "start_factor", "end_factor", "power", "patience", "_schedule_phases"),
}

_Dict = Mapping[str, Any]  # one parameter group, or the state_dict of one scheduler


def find_edits(
    old_initial: Hyperparameters, new_initial: Hyperparameters, replaced: list[StateKey]
) -> Iterator[str]:
    """The names of the edited settings. `replaced` names the schedulers with a new class."""
    pairs = [*zip(old_initial.groups, new_initial.groups)]
    for name, state in old_initial.schedulers.items():
        if name in replaced or name not in new_initial.schedulers:
            yield f"the scheduler state[{name!r}]"
        else:
            pairs.append((state, new_initial.schedulers[name]))
    found = {k for old, new in pairs for k in old if k in new and not is_close(old[k], new[k])}
    yield from sorted(map(str, found - {"_last_lr"}))


def merge(
    old_initial: Hyperparameters,
    new_initial: Hyperparameters,
    old_replayed: Hyperparameters | None,
    new_replayed: Hyperparameters,
    saved: Hyperparameters,
) -> Hyperparameters:
    """The settings to go on with. `old_replayed` is None if that schedule cannot be replayed."""
    groups = []
    for k, saved_group in enumerate(saved.groups):
        old_first, new_group = old_initial.groups[k], new_replayed.groups[k]
        if old_replayed:
            old_group = old_replayed.groups[k]
        else:  # assume that the script has not changed the rate at run time
            old_group = {**old_first, "lr": saved_group.get("lr")}
        group = _merge_dict(old_first, new_initial.groups[k], old_group, new_group, saved_group)
        rates = [each.get("lr") for each in (saved_group, old_group, new_group)]
        if all(isinstance(each, (int, float)) for each in rates):
            group["lr"] = _merge_rate(saved_group["lr"], old_group["lr"], new_group["lr"])
        groups.append(group)
    states = {}
    for name, new_state in new_replayed.schedulers.items():
        old_first, saved_state = old_initial.schedulers.get(name, {}), saved.schedulers[name]
        old_state = old_replayed.schedulers.get(name, saved_state) if old_replayed else saved_state
        if step_count(saved_state) is None:  # its steps could not be replayed
            old_state = old_first
        new_first = new_initial.schedulers[name]
        states[name] = _merge_dict(old_first, new_first, old_state, new_state, saved_state)
    return Hyperparameters(groups, states)


def guess_old_initial(
    new_initial: Hyperparameters, saved: Hyperparameters
) -> tuple[Hyperparameters, set[str]]:
    """Reconstructs the old initial values for a checkpoint that does not store them.

    Also returns the settings that differ either by an edit or by a change at run time.
    """
    groups = [_with_constants(*pair) for pair in zip(new_initial.groups, saved.groups)]
    states = {k: _with_constants(x, saved.schedulers[k]) for k, x in new_initial.schedulers.items()}
    unclear: set[str] = set()
    keys = {"weight_decay", "eps"}
    if not states:  # a scheduler would explain a difference in these
        keys |= {"lr", "betas", "momentum"}
    for guessed, own, loaded in zip(groups, new_initial.groups, saved.groups):
        # A warm-up begins at a fraction of `initial_lr`. Assume that the fraction was the same.
        if own.get("initial_lr") and own.get("lr") is not None and guessed["initial_lr"]:
            guessed["lr"] = own["lr"] * guessed["initial_lr"] / own["initial_lr"]
        common = keys & own.keys() & loaded.keys()
        unclear |= {key for key in common if not is_close(own[key], loaded[key])}
    return Hyperparameters(groups, states), unclear


def _merge_dict(
    old_initial: _Dict, new_initial: _Dict, old_replayed: _Dict, new_replayed: _Dict, saved: _Dict
) -> dict[str, Any]:
    """Takes each new value, unless the script changed it at run time and it is not edited."""
    merged = dict(saved)
    for key in new_initial.keys() & new_replayed.keys():
        is_edited = not is_close(old_initial.get(key), new_initial[key])
        if is_edited or key not in saved or is_close(old_replayed.get(key), saved[key]):
            merged[key] = new_replayed[key]
    return merged


def _merge_rate(saved: float, old: float, new: float) -> float:
    """Merges a learning rate. A decay by the script or on a plateau scales the new rate, too.

    `saved` may already equal `new`, if the state has come from a peer.
    """
    if is_close(old, new):
        return saved
    is_unscaled = is_close(saved, old) or is_close(saved, new)
    return new if is_unscaled or not old else new * saved / old


def _with_constants(own: _Dict, saved: _Dict) -> dict[str, Any]:
    """Our `own` settings, with the _CONSTANTS taken from `saved`."""
    result = {key: saved.get(key, x) if key in _CONSTANTS else x for key, x in own.items()}
    if len(own.get("_schedulers", ())) == len(saved.get("_schedulers", ())) > 0:
        result["_schedulers"] = list(map(_with_constants, own["_schedulers"], saved["_schedulers"]))
    return result
