"""Replaces torch.save, torch.load and the functions of safetensors under `weightmesh run --ddp`.

The machines have different weights between their background syncs. So before a script writes its
model, they must average them, or the file would hold only one machine's latest training. Afterwards
the file is recorded in `rank.files`, so that a restart can copy it to the other machines.

A script also saves other things, so a model is recognized by the shapes of its tensors. `rank` has
the state of this process. In each hook, `inner` is the function that it replaces.

Each hook calls `before_save`, then the original function, and then `after_save`. `rank.run` is None
unless the machines are training, and `rank.trained_sizes` maps each shape of the trained parameters
to their total number of elements.
"""

from __future__ import annotations

import contextlib
import fcntl
import os
from pathlib import Path
from types import ModuleType
from collections.abc import Iterator, Mapping

import torch

from ..._values.encoding import is_plain_tensor
from ..._values.values import local_part
from ..base.patching import Function, around, by_name
from ..run.rank import Rank
from ..script.access_patterns import Access
from ..script.models import share_memory

_DEPTH_MAX = 8  # of nested containers; this also ends a cycle
# A model may be split into this many files. A file with a smaller share of the weights is taken for
# some other output of the script.
_FILES_OF_A_MODEL_MAX = 16


def install(rank: Rank) -> None:
    @around(torch, "save")
    def save(inner: Function, obj: object, f: object, *rest: object, **named: object) -> None:
        rank.files.before_write(f)
        holds_model = before_save(rank, obj)
        with contextlib.ExitStack() as stack:
            if holds_model and isinstance(f, (str, os.PathLike)) and rank.agent.nnodes > 1:
                with contextlib.suppress(OSError, ValueError):  # some file systems have no locks
                    stack.enter_context(_only_writer(Path(f)))
            inner(obj, f, *rest, **named)
        after_save(rank, obj, f)

    @around(torch, "load")
    def load(inner: Function, f: object, *rest: object, **named: object) -> object:
        rank.files.on_load(f)
        return inner(f, *rest, **named)


def install_in_safetensors(rank: Rank, module: ModuleType) -> None:
    def save(inner: Function, tensors: object, *rest: object, **named: object) -> object:
        before_save(rank, tensors)
        result = inner(tensors, *rest, **named)
        after_save(rank, tensors, by_name(inner, (tensors, *rest), named).get("filename"))
        return result

    for name in "save", "save_file":
        around(module, name)(save)

    @around(module, "load_file")
    def load(inner: Function, filename: str, *rest: object, **named: object) -> object:
        rank.files.on_load(filename)  # Python's audit hook does not see native code open a file
        return inner(filename, *rest, **named)


def after_save(rank: Rank, content: object, target: object) -> None:
    """Records the file as a checkpoint if it holds an optimizer or enough of the model."""
    sizes, has_optimizer = rank.trained_sizes, _has_optimizer(content, _DEPTH_MAX)
    saved = sum(each.numel() for each in _tensors_in(content, _DEPTH_MAX) if each.shape in sizes)
    if has_optimizer or saved * _FILES_OF_A_MODEL_MAX > sum(sizes.values()):
        rank.files.on_save(target, has_optimizer)
        rank.reports.missed_by_last_checkpoint = rank.reports.missed_by_present_save
    elif isinstance(target, (str, os.PathLike)):
        # It may still belong to a checkpoint, and the audit hook has not seen it being opened.
        rank.files.on_write(os.path.abspath(target))


def _has_optimizer(content: object, depth: int) -> bool:
    """Whether `content` holds an optimizer or its state_dict, at most `depth` containers deep."""
    if not depth or not isinstance(content, (Mapping, list, tuple)):
        return isinstance(content, torch.optim.Optimizer)
    # A flattened state_dict has keys such as "param_groups.0.lr".
    keys = content if isinstance(content, Mapping) else ()
    if any(str(key).split(".")[0] == "param_groups" for key in keys):
        return True
    values = content.values() if isinstance(content, Mapping) else content
    return any(_has_optimizer(each, depth - 1) for each in values)


def before_save(rank: Rank, content: object) -> bool:
    """Averages the model if `content` holds it, or a copy of it. Returns whether it does.

    If the script saves a copy that it has taken before the average, the user is warned.
    """
    rank.reports.missed_by_present_save = "" if rank.run else rank.reports.missed_final_average
    # On the main thread, a save from within a backward pass or from weightmesh itself is left
    # alone.
    if (run := rank.run) is None or (rank.is_own_thread() and not rank.is_in_script()):
        return False
    parameters = run.trained
    shapes = {each.shape for each in parameters}
    tensors = [each for each in _tensors_in(content, _DEPTH_MAX) if each.shape in shapes]
    if not tensors:
        # The model may still lie in an object of the script's own class. A hint causes an average
        # unless this line runs every few steps.
        rank.on_access(Access.HINT)
        return False
    # Another thread cannot wait for an average, so it only warns if it saves the live weights.
    if not rank.is_own_thread():
        run.averager.on_background_save(share_memory(tensors, parameters))
        return True
    rank.on_follower_access(Access.SAVE, lambda: rank.followers.holding(tensors))
    largest, copies = max(parameters, key=torch.numel), []
    # The tensors are not the parameters themselves, and this step has had no average yet. The
    # largest parameter tells whether they are a copy of the present weights.
    if not run.averager.has_averaged and not share_memory(tensors, parameters):
        copies = [each for each in tensors if _is_copy(each, largest)]
    rank.on_access(Access.SAVE)
    # If the average has changed the weights, an earlier copy no longer equals them.
    if copies and not _is_copy(copies[0], largest):
        reason = "the script has copied them earlier. Call model.eval() before that"
        run.averager.on_save_of_own_weights(reason)
    return True


def _is_copy(tensor: torch.Tensor, parameter: torch.Tensor) -> bool:
    """Whether `tensor` has the values of `parameter`.

    Under FSDP2 it compares the start of a gathered tensor with this rank's shard, because the rank
    with the first shard usually saves.
    """
    if tensor.shape != parameter.shape or not is_plain_tensor(local_part(tensor)):
        return False
    own = local_part(parameter).detach()
    part = local_part(tensor)[tuple(map(slice, own.shape))]
    return torch.equal(part, own.to(part))


def _tensors_in(content: object, depth: int) -> Iterator[torch.Tensor]:
    if isinstance(content, torch.Tensor):
        if not content.is_nested and not torch.nn.parameter.is_lazy(content):  # they have no shape
            yield content
    elif isinstance(content, torch.nn.Module):
        yield from _tensors_in(list(content.parameters()), 1)
    elif depth and isinstance(content, (Mapping, list, tuple)):
        for each in content.values() if isinstance(content, Mapping) else content:
            yield from _tensors_in(each, depth - 1)


@contextlib.contextmanager
def _only_writer(path: Path) -> Iterator[None]:
    """Locks a file while it is written.

    Some scripts let every machine write the same file on a shared disk. Under torchrun all write
    the same bytes, but here a mix would pair the optimizer moments of different machines.
    """
    lock = path.with_name(f".{path.name}.lock")
    while True:
        with open(os.open(lock, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o666), "w") as file:
            with contextlib.suppress(OSError):
                fcntl.flock(file, fcntl.LOCK_EX)
            # If the previous holder has removed the lock file, we have locked a stale one.
            try:
                if not os.path.samestat(os.fstat(file.fileno()), lock.stat()):
                    continue
            except FileNotFoundError:  # the writer before has removed this file
                continue
            try:
                yield
            finally:
                with contextlib.suppress(OSError):
                    lock.unlink()
            return
