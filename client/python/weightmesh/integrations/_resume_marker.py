"""Lets an interrupted Trainer resume from its checkpoint without a change to the script.

The callbacks for Lightning and transformers use it. When a signal or `weightmesh stop` interrupts
the training, a small JSON *marker* file is written into the output folder. The next start finds the
marker and resumes from there. A training that finishes removes the marker, so the script then
starts at step 0 again, as it would without the callback. The marker has these fields:

- "checkpoints": up to two entries [step, path, stamp], the newest first. Later checkpoints update
  them. The *stamp* is a hash that shows whether the file is still the same.
- "model": a hash of the parameters' names and shapes, so that another model does not resume.
- "rates": the script's learning rates, so that an edit of them can take effect.

The calls come in this order: `start_over` if the user wants that, `find`, `rate_factors`, then
`note_checkpoint` after each save and `activate` at an interruption, and `finish`. ranks.on_first(f)
runs f on rank 0, and gives its result to all ranks.
"""

from __future__ import annotations

import collections
import contextlib
import hashlib
import logging
import os
import secrets
from pathlib import Path
from typing import Any
from collections.abc import Iterable, Sequence

import torch

from .._base.folder import FolderLock, read_json, write_json
from .._base.permissions import Permissions, create_folder
from .._base.secrets import without_url_secrets
from .._ranks.ranks import Ranks
from .._storage.locations import local_locations

_log = logging.getLogger("weightmesh")

_STAMP_BYTES = 1 << 20  # this much of a checkpoint is hashed, which tells files apart cheaply
# How many trainings this process has finished, by folder and name. It numbers the markers, because
# a script may train several times in one folder, as in cross-validation.
_finished: collections.Counter[tuple[Path, str]] = collections.Counter()


class ResumeMarker:
    """The marker of one training. `name` tells it from other trainings in `folder`.

    All `ranks` of the Trainer create the object before the framework loads a checkpoint, and call
    `find`. Only rank 0 touches the file. Trainers on several machines, the *replicas*, may share
    it.
    """

    def __init__(self, folder: str, name: str, model: torch.nn.Module, ranks: Ranks) -> None:
        self._folder = Path(folder).absolute()
        self._key = self._folder, name
        self._label = _digest(name.encode())
        self._file = self._folder / f".weightmesh-stopped-{self._label}-{_finished[self._key]}"
        # The later paths are fallbacks, in case the folder refuses a write.
        self._files = [self._file, *local_locations(self._file)]
        # Use an existing file, and prefer a fallback, which is written only after a failure.
        self._file = next(filter(os.path.exists, reversed(self._files)), self._file)
        self._ranks = ranks
        self._keeps_file = ranks.rank == 0 and "://" not in folder  # a URL gets no marker
        shapes = [_describe(*each) for each in model.named_parameters()]
        self._model_digest = _digest(repr(shapes).encode())
        self._content_at_start = self._read()  # the marker's content before this training
        # The step and path of this replica's last checkpoint.
        self._last_checkpoint: tuple[int, str] | None = None
        self._rates: list[float] = []  # the script's learning rates, which `rate_factors` records
        self._has_resumed = False
        self.is_active = False  # the training was interrupted, and has not finished anyway

    def start_over(self, request: str, patterns: Sequence[str], given: object) -> object:
        """Removes the markers, and moves the checkpoints that match `patterns` to a subfolder.

        That happens once for each start-over name `request`. Returns the checkpoint that the script
        has `given`, or None if it was among those moved. All ranks call this, before `find`.
        """
        folder = self._folder
        aside = folder / f"before-{_digest(request.encode())}"

        def act() -> bool:
            """Runs on rank 0. Returns whether the `given` checkpoint has been moved aside."""
            if self._keeps_file:
                with FolderLock(folder, "saver").held():
                    self._move_aside(patterns, aside, request)
                self._content_at_start = self._read()
            if not isinstance(given, (str, os.PathLike)) or os.path.exists(given):
                return False
            return (aside / os.path.relpath(given, folder)).exists()

        return None if self._ranks.on_first(act) else given

    def find(self, after_step: int = 0) -> str | None:
        """The marked checkpoint, if it is intact and later than `after_step`. Otherwise None."""
        path = self._ranks.on_first(lambda: self._find(after_step))
        self._has_resumed = path is not None
        return path

    def rate_factors(self, rates: Sequence[float]) -> list[float]:
        """Records the script's learning rates, and compares them with those in the marker.

        Returns new rate / old rate for each, or an empty list if nothing was edited or resumed. All
        ranks call it.
        """
        self._rates = [float(each) for each in rates]
        if not self._has_resumed:
            return []
        old = self._ranks.on_first(lambda: self._content_at_start["rates"])
        if old == self._rates or len(old) != len(rates):
            return []
        return [now / then if then else 1.0 for now, then in zip(self._rates, old)]

    def note_checkpoint(self, step: int, path: str) -> None:
        """Records a complete checkpoint, and updates the marker if there is one."""
        self._last_checkpoint = step, path
        # An existing marker follows the checkpoints too, so that a resumed training that crashes
        # goes on from its latest one.
        if self._keeps_file and (self.is_active or self._file.exists()):
            self._write(step, path)

    def activate(self) -> None:
        """The training is being interrupted, so write the marker now and after each checkpoint."""
        was_active, self.is_active = self.is_active, True
        if self._last_checkpoint is not None and not was_active:
            self.note_checkpoint(*self._last_checkpoint)

    def finish(self) -> None:
        """The training has returned. Removes the marker unless it was interrupted."""
        if not self.is_active:
            _finished[self._key] += 1
            self._remove()

    def _remove(self) -> None:
        if self._keeps_file:
            for file in self._files:
                with contextlib.suppress(OSError):
                    file.unlink()

    def _move_aside(self, patterns: Sequence[str], aside: Path, request: str) -> None:
        """Starts this training over, unless the folder's record shows that it has for `request`."""
        folder = self._folder
        file = folder / ".weightmesh-started-over"
        note = read_json(file)
        # The trainings that have already started over here. The first moved the checkpoints of all.
        labels = note.get(request, []) if isinstance(note, dict) else []
        if self._label in labels:
            return
        self._remove()
        for path in list(folder.glob(f".weightmesh-stopped-{self._label}-*")):
            path.unlink()
        old = [] if labels else [path for pattern in patterns for path in folder.glob(pattern)]
        moves = {path: aside / path.relative_to(folder) for path in old}
        if any(new.exists() for new in moves.values()):
            raise FileExistsError(f"{aside} holds checkpoints of an earlier job: move it away")
        for path, new in moves.items():
            aside.mkdir(parents=True, exist_ok=True)
            # A pattern may lead through a subfolder, which may be what keeps other users out.
            create_folder(new.parent, Permissions.of(path.parent))
            path.rename(new)
        write_json(file, {request: [*labels, self._label]})
        if old:
            _log.warning("the job starts over, and its old checkpoints are kept in %s", aside)

    def _read(self) -> Any:
        """The marker's content, or None if it is missing or damaged."""
        with contextlib.suppress(OSError):
            note = read_json(self._file) if self._keeps_file else None
            if isinstance(note, dict) and {"model", "rates", "checkpoints"} <= note.keys():
                return note
        return None

    def _resolve(self, path: str) -> str:
        """The full path for a path in the marker, which is relative to the folder, or a URL."""
        return path if "://" in path else os.path.normpath(self._folder / path)

    def _intact(self, note: dict[str, Any] | None) -> list[list[Any]]:
        """The entries of the marker `note` whose checkpoints are unchanged on disk."""
        entries = note["checkpoints"] if note and note["model"] == self._model_digest else []
        return [
            [step, path, stamp]
            for step, path, stamp in entries
            if _stamp(self._resolve(path)) == stamp
        ]

    def _find(self, after_step: int) -> str | None:
        """Does `find` on rank 0. It warns if there is a marker that cannot be used."""
        if self._content_at_start is None:
            return None
        if intact := self._intact(self._content_at_start):
            step, path, _ = intact[0]
            _log.info("the training was stopped, and goes on from %s", without_url_secrets(path))
            return self._resolve(path) if step > after_step else None
        is_other = self._content_at_start["model"] != self._model_digest
        _log.warning(
            "a training in %s was stopped, but this replica cannot go on from there: %s",
            self._folder,
            "the model has other parameters now" if is_other else "its checkpoint is gone",
        )
        return None

    def _write(self, step: int, path: str) -> None:
        """Writes the marker, unless another replica has marked a later step."""
        stamp, note = _stamp(path), self._read()
        has_changed = note != self._content_at_start  # a replica of this job has written it
        # The entries of an old marker that we have not resumed from belong to another training.
        entries = self._intact(note) if self._has_resumed or has_changed else []
        has_later_step = has_changed and entries and entries[0][0] > step
        if stamp is None or has_later_step:
            return
        if "://" not in path:  # another machine may have the folder elsewhere
            path = os.path.relpath(path, self._folder)
        # The framework may delete a checkpoint before the next one is recorded here. So the older
        # one that it has left alone for longest stays as a fallback.
        older = [each for each in entries if each[1] != path]
        entries = [[step, path, stamp], *older[-1:]]
        note = {"model": self._model_digest, "rates": self._rates, "checkpoints": entries}
        for file in self._files[self._files.index(self._file) :]:  # this one, then the fallbacks
            with contextlib.suppress(OSError):
                file.parent.mkdir(parents=True, exist_ok=True)
                write_json(file, note, secrets.randbits(32))
                self._file = file
                return
        _log.error(
            "to resume, the script must pass %s to the Trainer",
            without_url_secrets(self._resolve(path)),
        )


def scale_rates(
    factors: Sequence[float], optimizers: Iterable[torch.optim.Optimizer], schedulers: Iterable[Any]
) -> None:
    """Multiplies the learning rates in resumed optimizers and schedulers by `factors`.

    There is one factor for each parameter group, or a single one for all.
    """
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    if len(set(factors)) == 1:
        factors = [factors[0]] * len(groups)
    factor_of = {id(group): factor for group, factor in zip(groups, factors)}
    for group, factor in zip(groups, factors):
        for key in group.keys() & {"lr", "initial_lr", "max_lr", "min_lr"}:
            group[key] = group[key] * factor
    pending = list(schedulers) if factors else []  # grows by the schedulers inside each one
    while pending:
        scheduler = pending.pop()
        scheduler = getattr(scheduler, "scheduler", scheduler)  # inside accelerate's wrapper
        pending += getattr(scheduler, "_schedulers", ())
        for name in vars(scheduler).keys() & {"base_lrs", "max_lrs", "_last_lr"}:
            pairs = zip(getattr(scheduler, name), scheduler.optimizer.param_groups)
            setattr(scheduler, name, [rate * factor_of.get(id(each), 1) for rate, each in pairs])


def first_rates(optimizers: Iterable[torch.optim.Optimizer]) -> list[float]:
    """The learning rate of each parameter group, before any scheduler has changed it."""
    groups = [group for optimizer in optimizers for group in optimizer.param_groups]
    return [float(group.get("initial_lr", group.get("lr")) or 0) for group in groups]


def checkpoint_with(file: str) -> str | None:
    """The framework's complete checkpoint that has this file of weights, or that is this file."""
    return next(
        (str(each) for each in (*list(Path(file).parents)[:2], file) if _stamp(str(each))), None
    )


def _describe(name: str, parameter: torch.Tensor) -> tuple[str, tuple[int, ...]]:
    is_lazy = isinstance(parameter, torch.nn.parameter.UninitializedParameter)
    return name, () if is_lazy else tuple(parameter.shape)


def _digest(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()[:12]


def _stamp(path: str) -> str | None:
    """A hash that tells a checkpoint from a later one at the same path. None if it is incomplete.

    A URL is not read, so it always has the empty stamp.
    """
    if "://" in path:
        return ""
    # transformers and Lightning write these files of a folder last.
    for each in path, os.path.join(path, "trainer_state.json"), os.path.join(path, "meta.pt"):
        with contextlib.suppress(OSError), open(each, "rb") as file:
            return _digest(file.read(_STAMP_BYTES))
    return None
