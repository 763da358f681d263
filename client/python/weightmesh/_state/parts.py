"""What a replica needs besides the model: the state of its optimizer, its scheduler, and so on."""
from __future__ import annotations

import json
import logging
import math
import sys
from typing import TYPE_CHECKING, Mapping

from .._native import library as _library
from .encoding import NeedsTransfer, decode, encode
from .epochs import EpochSchedules
from .extra_state import keep_own
from .objects import CodeRestorer, Split
from .optimizer import is_optimizer, keeping_tensors, load_optimizer, note_types
from .data_loaders import DataLoaders
from .schedules import Schedule, get_rates, set_rates, unwrap
from .settings import Settings
from .values import Simplifier, unfit

if TYPE_CHECKING:
    from .brief import Shortener

_log = logging.getLogger("weightmesh")

# What the blob needs besides the parts and their rates.
_ROOM = _library.BLOB_BYTES_MAX - 8192
_SCHEDULES = ".schedules"  # see _checkpoint/format.py


class State:
    """The objects of Mesh's `state`, which have `state_dict` and `load_state_dict`."""

    def __init__(self, parts: Mapping | None, device_mesh=None, checkpoint=None):
        self._parts = dict(parts or {})
        self._device_mesh = device_mesh
        # What the script has built, and so will have before a resume: the code, and the parameter groups.
        self._first_code, self._first_groups = {}, {}
        self._told_lost = set()
        for name, part in self._parts.items():
            if not (hasattr(part, "state_dict") and hasattr(part, "load_state_dict")):
                raise TypeError(
                    f"state[{name!r}] is a {type(part).__name__}; it needs the methods state_dict and "
                    "load_state_dict, as a learning rate scheduler has them"
                )
            own = part.state_dict()
            Simplifier(None).simplify(Split(own).data, f"state[{name!r}]")
            self._first_code[name], self._first_groups[name] = CodeRestorer(own), _group_sizes(part, own)
        self._schedules = {k: Schedule(part) for k, part in self._parts.items() if Schedule.fits(unwrap(part))}
        self.has_scheduler = bool(self._schedules)
        self.epochs = EpochSchedules(self._parts, self._schedules)
        self.readers = DataLoaders(self._parts)
        self._settings = Settings(self._parts, checkpoint)
        self._large = []  # the names of parts that have outgrown the blob
        self._told_unfit = set()
        self.is_empty = not self._parts

    def for_checkpoint(self, model=None, in_step: bool = False) -> dict:
        """The state_dicts that can be stored, and their notes. A part that cannot must not cost the
        checkpoint. Logs what a resume would not bring back. `in_step`: the caller is Mesh.step."""
        dicts = {**self._about_schedules(in_step), **self.readers.for_checkpoint()}
        dicts.update(self._settings.for_checkpoint())
        for name, part in self._parts.items():
            own = part.state_dict()
            # Subclasses of Tensor stay whole if torch.load takes them.
            split = Split(own, keeps_tensors=self._device_mesh is None and _is_module(model) and _is_readable(own))
            try:
                Simplifier(None).simplify(split.data, f"state[{name!r}]")
                if not _is_readable(split.data):
                    raise unfit(f"a part of state[{name!r}]", "kind of tensor that torch.load refuses")
            except TypeError as error:
                _log.error("the checkpoint lacks state[%r], so a resume will not restore it: %s", name, error)
                continue
            dicts.update(self._with_notes(name, split))
            for loss in self._losses(name, split, model):
                if (name, loss) not in self._told_lost:
                    self._told_lost.add((name, loss))
                    _log.error("a resume cannot restore state[%r]%s", name, loss)
        return dicts

    def _about_schedules(self, in_step: bool) -> dict:
        owed = [
            [name, each.dump(in_step)]
            for name, each in self._schedules.items()
            if each.ahead or (in_step and each.lag and each.moves >= 0)
        ]
        epochs = self.epochs.dump()
        return {_SCHEDULES: {"owed": owed, **epochs}} if owed or epochs else {}

    def _losses(self, name, split: Split, model):
        for code in self._first_code[name].lacks(split)[:1]:
            yield (
                f"{code}: code is not stored, and the part lacked this when the Mesh was made. Set it before "
                "that, or store a name in its place"
            )
        if _group_sizes(self._parts[name], split.data) != self._first_groups[name]:
            yield ": its parameter groups have changed since the Mesh was made. Add all of them before that"
        for place, code in split.code.items():
            if _is_module(code) and _tensor_ids([code]) - _tensor_ids([model, *self._parts.values()]):
                yield f"{place}: it is a module. Return its state_dict() there, or name it in `state` itself"

    def _with_notes(self, name, split: Split) -> dict:
        part, notes = self._parts[name], split.notes
        if is_optimizer(part, split.data):
            notes = {**notes, **note_types(part, split.data)}
        has_notes = notes or self._first_code[name].has_code
        return {name: split.data, _notes_of(name): notes} if has_notes else {name: split.data}

    def _read(self, name) -> dict:
        return self._with_notes(name, Split(self._parts[name].state_dict()))

    def for_transfer(self, shortener: Shortener | None = None) -> dict:
        """The state_dicts that can travel at present, and their notes."""
        dicts = self._about_schedules(in_step=False)
        for name in self._parts:
            values = self._read(name)
            if self._encode(name, values, lambda _: 0):
                dicts.update(values)
                if shortener is not None:
                    dicts[name] = shortener.shorten(values[name], values.get(_notes_of(name), ()))
        return dicts

    def dump(self, in_step: bool) -> dict:
        """The small parts for JSON, and the names of the others. `in_step`: the caller is Mesh.step."""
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
        return {"small": small, "large": self._large, "rates": rates, "schedules": schedules, **self.epochs.dump()}

    def _encode(self, name, values, attach=None):
        """None if the part cannot travel. That is no reason to end a training, and it may pass."""
        try:
            return [[key, encode(value, f"state[{name!r}]", attach)] for key, value in values.items()]
        except TypeError as error:
            if name not in self._told_unfit:
                self._told_unfit.add(name)
                _log.warning("replicas that join will keep their own state[%r]: %s", name, error)
            return None

    def load(self, dump: dict, large: dict, steps_since: int, in_step: bool) -> None:
        """Gives each part its state. The run has done `steps_since` steps since the dump."""
        small = {name: decode(encoded, None, self._device_mesh) for name, encoded in dump["small"]}
        self.readers.before_join()
        self._load({**large, **small}, is_from_peer=True)
        for name, rates in dump["rates"]:
            set_rates(self._parts.get(name), rates)
        for name, dumped in dump["schedules"]:
            if name in self._schedules:
                self._schedules[name].load(dumped, steps_since, in_step)
        self.epochs.note_load({*large, *small}, dump, is_from_peer=True)

    def resume(self, dicts: dict, follows_edits: bool) -> None:
        """Restores a checkpoint. `follows_edits`: what the user has edited in the script since then
        takes effect. ValueError if it cannot."""
        self.readers.keep_first()
        self.restore(dicts, is_from_peer=False, follows_edits=follows_edits)

    def restore(self, dicts: dict, is_from_peer: bool, follows_edits: bool = False) -> None:
        """Gives each part its state, which is from between two steps."""
        self.readers.before_resume(dicts)
        replaced = self._settings.replaced(dicts) if follows_edits else ()
        self._load(dicts, is_from_peer, left_out=replaced)
        loaded = [part for name, part in self._parts.items() if name in dicts]
        own_rates = [(part, get_rates(part)) for part in loaded if hasattr(part, "param_groups")]
        for part in loaded:
            # A scheduler's load_state_dict leaves the optimizer with the rate of its first step.
            set_rates(part, getattr(unwrap(part), "_last_lr", ()))
        for optimizer, rates in own_rates:  # of two schedulers only one knows the last rate
            set_rates(optimizer, rates)
        if follows_edits:
            self._settings.follow_edits(dicts)
        for schedule in self._schedules.values():
            schedule.skip(0)
        about = dicts.get(_SCHEDULES, {})
        for name, dumped in about.get("owed", ()):
            if name in self._schedules:
                self._schedules[name].load(dumped, 0, in_step=False)
        self.epochs.note_load(dicts, about, is_from_peer)

    def _load(self, dicts, is_from_peer: bool, left_out=()) -> None:
        for name, part in self._parts.items():
            if name in left_out:
                continue
            if name not in dicts:
                _log.warning("the run has no state[%r], so it stays as it is", name)
                continue
            if self.readers.keeps_own(name, dicts[name], is_from_peer):
                continue
            own, notes = part.state_dict(), dicts.get(_notes_of(name))
            joiner = CodeRestorer(own)
            state = joiner.join(dicts[name], notes)
            for fault in joiner.faults[:1]:
                _log.warning("the run's state[%r]%s is code that this replica lacks: set it before the Mesh is made", name, fault)
            if is_from_peer:
                keep_own(state, own)
            try:
                with keeping_tensors(part):
                    if is_optimizer(part, state):
                        load_optimizer(part, dicts[name], state, notes or {})
                    else:
                        _load_part(part, state, own)
            except (ValueError, KeyError) as error:  # such as an optimizer with other groups
                _log.warning("the run's state[%r] does not fit, so it stays as it is: %s", name, error)

    def watch(self) -> None:
        """Call it in each step."""
        self.readers.note_step()
        for schedule in self._schedules.values():
            schedule.watch()

    def skip(self, steps: int) -> None:
        """The replica leaves out so many steps of the run, or takes them again if that is negative."""
        for schedule in self._schedules.values() if steps else ():
            schedule.skip(steps)

    def parts(self) -> Mapping:
        return self._parts

    def prepare_rewind(self) -> None:
        """The step has jumped in a loop with its own counter, which may thus pass the run's end."""
        for schedule in self._schedules.values():
            schedule.prepare_rewind()

    def is_warming_up(self) -> bool:
        return any([schedule.is_warming_up() for schedule in self._schedules.values()])


def _load_part(part, state, own) -> None:
    if _is_module(part) and type(part).load_state_dict is sys.modules["torch"].nn.Module.load_state_dict:
        from .._model.entries import assign, buffers_of, hidden_parameters

        if own.keys() <= state.keys() <= {*own, *buffers_of(part)} and not hidden_parameters(part, own):
            return assign(part, state)
    if hasattr(own, "_metadata") and hasattr(state, "__dict__"):  # the versions of a module's layers
        state._metadata = own._metadata
    part.load_state_dict(state)


def _notes_of(name) -> str:
    return f".notes.{name}"


def _is_module(value) -> bool:
    return "torch" in sys.modules and isinstance(value, sys.modules["torch"].nn.Module)


def _tensor_ids(values) -> set:
    return {id(x) for each in filter(_is_module, values) for x in each.parameters()}


def _group_sizes(part, state) -> list:
    return [len(group["params"]) for group in part.param_groups] if is_optimizer(part, state) else []


def _is_readable(state) -> bool:
    if "torch" not in sys.modules:
        return True
    from .._checkpoint.module import find_unreadable

    return not find_unreadable({"state": state})
