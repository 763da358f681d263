"""Reads and writes the *unmixed* entries of a module: those that syncs do not average.

These are frozen parameters, extra state (`get_extra_state`), and buffers other than running
statistics. The replicas of a model must still agree on them. So they are copied from one replica to
the others at the start, when a replica joins, and after a global average. Entries that match
`patterns`, which is Mesh's argument `local`, are never copied.

A *replica* is one of the copies of a model that train together in a *run*, usually one per machine.

The sender calls `read_values`. The receiver calls it too, and then `write_values`. EXTRA is
"_extra_state", the last part of an extra state's name. A *plain* tensor is dense, and has memory of
its own.
"""

from __future__ import annotations

import bisect
import fnmatch
import itertools
import logging
from typing import Any, Callable
from collections.abc import Container, Iterable, Mapping, Sequence

import torch

from .._values.encoding import encode, is_plain_tensor
from .._values.extra_state import EXTRA, holds_bytes, may_replace
from .._values.objects import CodeRestorer
from .._values.values import local_part

_log = logging.getLogger("weightmesh")

_NAMES_SHOWN = 3  # in one message


def matches(name: str, patterns: Sequence[str]) -> bool:
    """Whether a pattern names this tensor or a submodule that contains it. `*` is a wildcard."""
    return any(fnmatch.fnmatchcase(name, each + rest) for each in patterns for rest in ("", ".*"))


def read_values(
    module: torch.nn.Module,
    parameters: Mapping[str, torch.Tensor],
    left_out: Container[str],
    patterns: Sequence[str],
) -> dict[str, Any]:
    """The entries that can be sent, except for those in `left_out` and those matching `patterns`.

    Tensors are not copied, and of a DTensor only this rank's shard is returned. Extra state is
    wrapped in a 1-tuple. `parameters` are the module's named_parameters.
    """
    values: dict[str, Any] = dict(parameters)
    if buffers := {k: v for k, v in module.named_buffers() if k not in left_out}:
        is_view = _lies_in(map(local_part, values.values()))  # a view is synced with its parameter
        buffers = {k: v for k, v in buffers.items() if not is_view(local_part(v))}
    for path, part in module.named_modules():
        prefix = f"{path}." if path else ""
        for name in part._buffers.keys() - part._non_persistent_buffers_set:
            if prefix + name in buffers:
                values[prefix + name] = buffers[prefix + name]
    # Bytes may be a pickle, which could run code on the receiver.
    values.update({k: (v,) for k, v in _extra_states(module).items() if not holds_bytes(v)})
    values = {k: v for k, v in values.items() if k not in left_out and not matches(k, patterns)}
    values = {k: local_part(v).detach() if torch.is_tensor(v) else v for k, v in values.items()}
    return {name: value for name, value in values.items() if _can_travel(value)}


def warn_of_bytes(module: torch.nn.Module, patterns: Sequence[str]) -> None:
    """Warns about extra state that is never copied, because it may be a pickle."""
    extra = _extra_states(module)
    names = [name for name in extra if holds_bytes(extra[name]) and not matches(name, patterns)]
    if names:
        _log.warning(
            "each replica keeps its own %s: it holds bytes, and to unpickle another machine's "
            'could run any code. local=["*_extra_state"] says that you know',
            list_names(names),
        )


@torch.no_grad()
def write_values(
    module: torch.nn.Module,
    own: Mapping[str, Any],
    received: Mapping[str, Any],
    patterns: Sequence[str],
    may_differ: bool,
) -> list[str]:
    """Writes another replica's entries into the module, and returns the changed parameters.

    `own` comes from read_values. Raises RuntimeError, and changes nothing, if a parameter has
    another shape, or if it has other values and `may_differ` is False.
    """
    received = {name: value for name, value in received.items() if not matches(name, patterns)}
    parameters = dict(module.named_parameters())
    changed = []
    # First check everything. Buffers and extra state may change their size, so they are exempt.
    for name, value in received.items():
        path, _, leaf = name.rpartition(".")
        if name not in parameters and _holds_state(module, path, leaf):
            continue
        mine = own.get(name)
        if _describe(value) != _describe(mine):
            raise RuntimeError(
                f"{name} is {_describe(mine)} here and {_describe(value)} in the run: build the "
                "same model on all replicas, or name the tensor in `local`"
            )
        if mine is not None and not torch.equal(mine.cpu(), value):
            changed.append(name)
    if changed and not may_differ:
        raise RuntimeError(
            f"the initial weights differ from the run's in {list_names(changed)}: start all "
            'replicas from one seed or file, or leave init="first"'
        )
    for name, value in received.items():
        if value is None:
            continue
        path, _, leaf = name.rpartition(".")
        if leaf == EXTRA:
            # Both sides are wrapped in 1-tuples. A peer's value is refused if it may be a pickle.
            if name in own and may_replace(name, own[name][0], value[0]):
                # Functions are not sent, so they are taken from our own extra state.
                state = CodeRestorer(own[name][0]).join(value[0], notes=None)
                module.get_submodule(path).set_extra_state(state)
        elif _describe(value) == _describe(own.get(name)):
            with torch.inference_mode(own[name].is_inference()):
                own[name].data.copy_(value)  # `.data` keeps an open backward pass valid
        else:  # a buffer that has grown, or was None
            device = own.get(name, next(iter(parameters.values()), value)).device
            module.get_submodule(path)._buffers[leaf] = value.to(device)
    return changed


def list_names(names: Sequence[str]) -> str:
    """A short list of names for a message, such as "a, b, c and 4 more"."""
    more = f" and {len(names) - _NAMES_SHOWN} more" if len(names) > _NAMES_SHOWN else ""
    return ", ".join(sorted(names)[:_NAMES_SHOWN]) + more


def _extra_states(module: torch.nn.Module) -> dict[str, object]:
    return {
        f"{path}.{EXTRA}".lstrip("."): part.get_extra_state()
        for path, part in module.named_modules()
        if type(part).get_extra_state is not torch.nn.Module.get_extra_state
    }


def _holds_state(module: torch.nn.Module, path: str, leaf: str) -> bool:
    """Whether the name is that of a buffer or of extra state, whose size may change."""
    try:
        return leaf == EXTRA or leaf in module.get_submodule(path)._buffers
    except AttributeError:
        return False


def _describe(tensor: torch.Tensor | None) -> str:
    return "missing" if tensor is None else f"{tensor.dtype} of shape {tuple(tensor.shape)}"


def _lies_in(tensors: Iterable[torch.Tensor]) -> Callable[[torch.Tensor], bool]:
    """A test of whether a tensor begins in the memory of one of `tensors`."""
    spans = sorted(
        (each.data_ptr(), each.data_ptr() + each.numel() * each.element_size())
        for each in tensors
        if _can_travel(each)
    )
    begins = [begin for begin, _ in spans]
    # ends[n] is the highest end among the first n spans.
    ends = [0, *itertools.accumulate((end for _, end in spans), max)]
    return lambda x: _can_travel(x) and x.data_ptr() < ends[bisect.bisect(begins, x.data_ptr())]


def _can_travel(value: object) -> bool:
    """Whether the value can be encoded for another replica."""
    if torch.is_tensor(value):
        return is_plain_tensor(value)
    try:
        encode(value, "extra state", lambda _: 0)
    except TypeError:
        return False
    return True
