"""Saves and loads the objects that a script gives to Mesh as `state`, such as its optimizer.

Each such object is a *part*. A *replica*, one copy of the model in training, needs their state when
it resumes from a checkpoint or joins a running job. State goes three ways:

- into a checkpoint: `for_checkpoint`, and back by `resume`;
- into the *blob*, a JSON record of up to 64 KiB that the daemon serves to joiners: `dump`, `load`;
- into a bulk transfer to other replicas, for parts too large for the blob: `for_transfer`.

Functions and classes are never stored. objects.py *splits* them off, and leaves *notes* from which
the loading side puts its own code back. Notes are stored beside each part, under `_notes_of(name)`.

Four helpers correct what load_state_dict alone would get wrong:

- A Schedule follows one learning rate scheduler. Its `moves` is positive if the scheduler steps
  with the optimizer, negative if it does not, and 0 while that is unknown. `lag` is 1 if the script
  steps it after Mesh.step. `ahead` counts the steps by which it leads a run that has gone back.
- `epochs` keeps per-epoch schedulers at the run's epoch.
- `readers` decides whether a data loader keeps its own position.
- `_settings` applies the user's edits of hyperparameters after a resume.
"""

from __future__ import annotations

import json
import logging
import math
import sys
from typing import TYPE_CHECKING, Any, Callable, Container, Iterable, Iterator, Mapping

from .._native import declarations as c
from .._values.encoding import NeedsTransfer, decode, encode
from .._values.extra_state import keep_own
from .._values.objects import CodeRestorer, Split
from .._values.values import Simplifier, unfit
from .data_loaders import DataLoaders
from .epochs import EpochSchedules
from .optimizer import is_optimizer, keeping_tensors, load_optimizer, note_types
from .schedules import Schedule, get_rates, set_rates, unwrap
from .settings import Settings

if TYPE_CHECKING:
    from .brief import Shortener

_log = logging.getLogger("weightmesh")

# The room in the blob for the parts and their learning rates. 8 KiB are left for its other fields.
_ROOM = c.BLOB_BYTES_MAX - 8192
_SCHEDULES = ".schedules"  # the key of `_about_schedules` in a checkpoint's state


class State:
    """The parts by their names. Each has `state_dict` and `load_state_dict`.

    The constructor raises TypeError for a part whose state cannot be stored. `device_mesh` is that
    of a sharded model, and `checkpoint` is the argument of Mesh. Everywhere, `in_step` says that
    the caller is Mesh.step, after which the script may have yet to step its schedulers.
    """

    def __init__(self, parts: Mapping | None, device_mesh=None, checkpoint=None):
        self._parts = dict(parts or {})
        self._device_mesh = device_mesh
        # The code and the sizes of the parameter groups that each part has now. The script builds
        # the same before a resume, so anything that is added later cannot be restored.
        self._first_code: dict[Any, CodeRestorer] = {}
        self._first_groups: dict[Any, list[int]] = {}
        self._logged_losses: set[tuple[Any, str]] = set()
        for name, part in self._parts.items():
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise TypeError(
                    f"state[{name!r}] is a {type(part).__name__}; it needs the methods state_dict "
                    "and load_state_dict, as a learning rate scheduler has them"
                )
            own = part.state_dict()
            _check_storable(name, Split(own))
            self._first_code[name] = CodeRestorer(own)
            self._first_groups[name] = _group_sizes(part, own)
        # A Schedule watches one scheduler, and moves it when the replica skips steps.
        self._schedules = {
            name: Schedule(part)
            for name, part in self._parts.items()
            if Schedule.fits(unwrap(part))
        }
        self.has_scheduler = bool(self._schedules)
        self.epochs = EpochSchedules(self._parts, self._schedules)
        self.readers = DataLoaders(self._parts)
        self._settings = Settings(self._parts, checkpoint)  # to notice edits, as of learning rates
        self._large: list[Any] = []  # the names of parts that have outgrown the blob
        self._logged_unfit: set[Any] = set()
        self.is_empty = not self._parts

    def for_checkpoint(self, model=None, in_step: bool = False) -> dict:
        """The state_dicts that can be stored, and their notes.

        A part that cannot be stored is left out, so that the checkpoint is still written. Whatever
        a resume would not bring back is logged as an error.
        """
        dicts = {**self._about_schedules(in_step), **self.readers.for_checkpoint()}
        dicts.update(self._settings.for_checkpoint())
        for name, part in self._parts.items():
            own = part.state_dict()
            # Subclasses of Tensor stay whole if torch.load takes them.
            keeps_tensors = self._device_mesh is None and _is_module(model) and _is_readable(own)
            split = Split(own, keeps_tensors)
            try:
                _check_storable(name, split)
                if not _is_readable(split.data):
                    raise unfit(
                        f"a part of state[{name!r}]", "kind of tensor that torch.load refuses"
                    )
            except TypeError as error:
                _log.error(
                    "the checkpoint lacks state[%r], so a resume will not restore it: %s",
                    name,
                    error,
                )
                continue
            dicts.update(self._with_notes(name, split))
            for loss in self._losses(name, split, model):
                if (name, loss) not in self._logged_losses:
                    self._logged_losses.add((name, loss))
                    _log.error("a resume cannot restore state[%r]%s", name, loss)
        return dicts

    def _about_schedules(self, in_step: bool) -> dict:
        """What the schedulers' own states do not show: how far each is from the run's step."""
        owed = []
        for name, schedule in self._schedules.items():
            # It may step with the optimizer, and the script steps it only after Mesh.step.
            is_behind = in_step and schedule.lag and schedule.moves >= 0
            if schedule.ahead or is_behind:
                owed.append([name, schedule.dump(in_step)])
        epochs = self.epochs.dump()
        return {_SCHEDULES: {"owed": owed, **epochs}} if owed or epochs else {}

    def _losses(self, name, split: Split, model) -> Iterator[str]:
        """Describes what a resume could not restore of this part. Each text follows its name."""
        if lacking := self._first_code[name].lacks(split):
            yield (
                f"{lacking[0]}: code is not stored, and the part lacked this when the Mesh was "
                "made. Set it before that, or store a name in its place"
            )
        if _group_sizes(self._parts[name], split.data) != self._first_groups[name]:
            yield (
                ": its parameter groups have changed since the Mesh was made. Add all of them "
                "before that"
            )
        for place, code in split.code.items():
            # A module is callable, so it counts as code. Its parameters must be saved elsewhere.
            if _is_module(code) and _tensor_ids([code]) - _tensor_ids(
                [model, *self._parts.values()]
            ):
                yield (
                    f"{place}: it is a module. Return its state_dict() there, or name it in "
                    "`state` itself"
                )

    def _with_notes(self, name, split: Split) -> dict:
        """The entries for one part: its data, and its notes unless it has never had any."""
        part, notes = self._parts[name], split.notes
        if is_optimizer(part, split.data):
            notes = {**notes, **note_types(part, split.data)}
        # Empty notes are stored too, because without any the loader would assume its own code.
        has_notes = notes or self._first_code[name].has_code
        return {name: split.data, _notes_of(name): notes} if has_notes else {name: split.data}

    def _read(self, name) -> dict:
        return self._with_notes(name, Split(self._parts[name].state_dict()))

    def for_transfer(self, shortener: Shortener | None = None) -> dict:
        """The state_dicts that can travel at present, and their notes."""
        dicts = self._about_schedules(in_step=False)
        for name in self._parts:
            values = self._read(name)
            if self._encode(name, values, attach=lambda _: 0):  # a trial, which ignores the tensors
                dicts.update(values)
                if shortener is not None:
                    dicts[name] = shortener.shorten(values[name], values.get(_notes_of(name), ()))
        return dicts

    def dump(self, in_step: bool) -> dict:
        """The state for the blob: the small parts as JSON, and the names of the large ones.

        A part that has been too large once stays among the large ones.
        """
        rates = [[name, get_rates(part)] for name, part in self._parts.items()]
        small, room = [], _ROOM - len(json.dumps(rates))
        for name in self._parts:
            try:
                entry = None if name in self._large else self._encode(name, self._read(name))
                size = len(json.dumps(entry))
            except NeedsTransfer:
                size = math.inf
            if size > room and name not in self._large:
                self._large.append(name)
            elif entry:
                small += entry
                room -= size
        schedules = [[name, each.dump(in_step)] for name, each in self._schedules.items()]
        return {
            "small": small,
            "large": self._large,
            "rates": rates,
            "schedules": schedules,
            **self.epochs.dump(),
        }

    def _encode(
        self, name, values: dict, attach: Callable[[Any], Any] | None = None
    ) -> list | None:
        """Encodes a part's entries as pairs [key, JSON], or returns None if they cannot be sent.

        That is only a warning, because training can go on, and the cause may go away.
        """
        try:
            return [
                [key, encode(value, f"state[{name!r}]", attach)] for key, value in values.items()
            ]
        except TypeError as error:
            if name not in self._logged_unfit:
                self._logged_unfit.add(name)
                _log.warning("replicas that join will keep their own state[%r]: %s", name, error)
            return None

    def load(self, dump: dict, large: dict, steps_since: int, in_step: bool) -> None:
        """Loads a peer's state on a joiner: the blob's `dump`, and the `large` parts.

        The run has done `steps_since` steps since the dump, so the schedulers move on by that much.
        """
        small = {name: decode(encoded, None, self._device_mesh) for name, encoded in dump["small"]}
        # A joiner must not continue the data position that it has read from a shared file.
        self.readers.before_join()
        self._load({**large, **small}, is_from_peer=True)
        for name, rates in dump["rates"]:
            set_rates(self._parts.get(name), rates)
        for name, dumped in dump["schedules"]:
            if name in self._schedules:
                self._schedules[name].load(dumped, steps_since, in_step)
        self.epochs.note_load({*large, *small}, dump, is_from_peer=True)

    def resume(self, dicts: dict, follows_edits: bool) -> None:
        """Restores a checkpoint's state.

        With `follows_edits`, settings that the user has edited in the script since then take
        effect. That raises ValueError if it is impossible.
        """
        # Keeps the loaders' initial states, in case the run rejects this file.
        self.readers.keep_first()
        self.restore(dicts, is_from_peer=False, follows_edits=follows_edits)

    def restore(self, dicts: dict, is_from_peer: bool, follows_edits: bool = False) -> None:
        """Loads state that was taken between two steps, from a checkpoint or a starting peer."""
        self.readers.before_resume(dicts)
        # A scheduler whose class the user has changed does not load its old state.
        replaced = self._settings.replaced(dicts) if follows_edits else ()
        self._load(dicts, is_from_peer, left_out=replaced)
        loaded = [part for name, part in self._parts.items() if name in dicts]
        own_rates = [(part, get_rates(part)) for part in loaded if hasattr(part, "param_groups")]
        for part in loaded:
            # A scheduler's load_state_dict leaves the optimizer with the rate of its first step.
            set_rates(part, getattr(unwrap(part), "_last_lr", ()))
        # A loaded optimizer has the last word, because of two schedulers only one knows the rate.
        for optimizer, rates in own_rates:
            set_rates(optimizer, rates)
        if follows_edits:
            self._settings.follow_edits(dicts)
        for schedule in self._schedules.values():
            schedule.skip(0)  # so that it does not take the load for a step by the script
        # "owed" lists the schedulers that were saved before or beyond the checkpoint's step.
        about = dicts.get(_SCHEDULES, {})
        for name, dumped in about.get("owed", ()):
            if name in self._schedules:
                self._schedules[name].load(dumped, 0, in_step=False)
        self.epochs.note_load(dicts, about, is_from_peer)

    def _load(self, dicts: dict, is_from_peer: bool, left_out: Container = ()) -> None:
        """Calls load_state_dict on the parts. One that is missing or does not fit only warns."""
        for name, part in self._parts.items():
            if name in left_out:
                continue
            if name not in dicts:
                _log.warning("the run has no state[%r], so it stays as it is", name)
                continue
            # A data loader does not take another replica's order, or both would read the same
            # batches.
            if self.readers.keeps_own(name, dicts[name], is_from_peer):
                continue
            own, notes = part.state_dict(), dicts.get(_notes_of(name))
            restorer = CodeRestorer(own)
            state = restorer.join(dicts[name], notes)
            if restorer.faults:
                _log.warning(
                    "the run's state[%r]%s is code that this replica lacks: set it before the "
                    "Mesh is made",
                    name,
                    restorer.faults[0],
                )
            if is_from_peer:
                keep_own(state, own)  # a layer might unpickle the peer's extra state
            try:
                # Afterwards an optimizer uses its old tensors again, with the new values in them.
                with keeping_tensors(part):
                    if is_optimizer(part, state):
                        load_optimizer(part, dicts[name], state, notes or {})
                    else:
                        _load_part(part, state, own)
            except (ValueError, KeyError) as error:  # such as an optimizer with other groups
                _log.warning(
                    "the run's state[%r] does not fit, so it stays as it is: %s", name, error
                )

    def watch(self) -> None:
        """Call it in each step, so that it learns which schedulers step with the optimizer."""
        self.readers.note_step()
        for schedule in self._schedules.values():
            schedule.watch()

    def skip(self, steps: int) -> None:
        """Moves the schedulers over `steps` steps that this replica skips, or repeats if < 0."""
        if steps:
            for schedule in self._schedules.values():
                schedule.skip(steps)

    def parts(self) -> Mapping:
        return self._parts

    def prepare_rewind(self) -> None:
        """From now on the schedulers really go back when the step does, instead of pausing.

        Call it when the step has jumped in a loop with its own counter, which may thus pass the
        run's end.
        """
        for schedule in self._schedules.values():
            schedule.prepare_rewind()

    def is_warming_up(self) -> bool:
        """Whether any scheduler has just raised its learning rate. Call it in each step."""
        # Ask all of them, because each Schedule records its rate in that call.
        are_rising = [schedule.is_warming_up() for schedule in self._schedules.values()]
        return any(are_rising)


def _check_storable(name, split: Split) -> None:
    """Raises a TypeError that names the first value in the part that cannot be stored."""
    Simplifier(uses_torch=None).simplify(split.data, f"state[{name!r}]")


def _load_part(part, state, own) -> None:
    """Loads `state` into a part that is not an optimizer. `own` is its present state_dict."""
    if (
        _is_module(part)
        and type(part).load_state_dict is sys.modules["torch"].nn.Module.load_state_dict
    ):
        from .._model.entries import assign, buffers_of, hidden_parameters

        # Unlike load_state_dict, `assign` also fills buffers that are None or of another shape.
        keys_fit = own.keys() <= state.keys() <= {*own, *buffers_of(part)}
        # Hidden parameters are trained ones that the state_dict omits, which only the module's own
        # load hooks could restore.
        if keys_fit and not hidden_parameters(part, own):
            return assign(part, state)
    # `_metadata` has the versions of a module's layers.
    if hasattr(own, "_metadata") and hasattr(state, "__dict__"):
        state._metadata = own._metadata
    part.load_state_dict(state)


def _notes_of(name) -> str:
    return f".notes.{name}"


def _is_module(value) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].nn.Module)


def _tensor_ids(values: Iterable) -> set[int]:
    """The ids of all parameters of the modules among `values`."""
    return {id(each) for module in filter(_is_module, values) for each in module.parameters()}


def _group_sizes(part, state) -> list:
    """The number of parameters in each group of an optimizer. Empty for other parts."""
    return (
        [len(group["params"]) for group in part.param_groups] if is_optimizer(part, state) else []
    )


def _is_readable(state) -> bool:
    """Whether torch.load could read the state back without running code."""
    if "torch" not in sys.modules:
        return True
    from .._storage.module import find_unreadable

    return not find_unreadable({"state": state})
