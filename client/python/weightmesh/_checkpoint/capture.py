"""Capture: how a checkpoint gets the values of tensors, and how much host memory that takes."""

from __future__ import annotations

import contextlib
import math
import re
import sys
from pathlib import Path
from typing import Any, Callable, Iterator, Mapping, NamedTuple

from .._state.values import Simplifier, is_array, is_tensor

# Another replica of this machine may make its copy at the same time.
_FREE_SHARE_MAX = 0.5
_SMALL_BYTES = 1 << 26
_GROUPS = Path("/sys/fs/cgroup")


class Capture(NamedTuple):
    copies: bool = False  # the training goes on during the write
    # For a tensor or an array: a new one on the host that is stored in its place, or None.
    substitute: Callable[[Any], Any] | None = None


class NoRoom(MemoryError):
    """The host has too little memory for a copy."""


class Capturer(Simplifier):
    """With `streams` tensors may stay on their GPU, because the file fetches one at a time."""

    def __init__(self, uses_torch: bool, capture: Capture, streams: bool) -> None:
        super().__init__(uses_torch, capture.copies)
        self._substitute, self._streams = capture.substitute, streams and not capture.copies

    def _convert(self, value: Any, path: str) -> tuple[Any, ...]:
        if is_tensor(value) if self._uses_torch else is_array(value):
            if self._substitute is not None and (other := self._substitute(value)) is not None:
                return (other,)
            if self._streams and _fills_gpu_storage(value.detach()):
                return (value.detach(),)
        return super()._convert(value, path)


def check_room(values: Any) -> None:
    """Raises NoRoom. Linux would grant the memory, and then kill the process."""
    needed = sum(_sizes(values))
    if needed > _SMALL_BYTES and needed > _FREE_SHARE_MAX * (free := _free_bytes()):
        raise NoRoom(f"a copy needs {needed / 1e9:.1f} of the host's {free / 1e9:.1f} free GB")


def _fills_gpu_storage(tensor: Any) -> bool:
    """torch.save would write the whole storage of a view."""
    torch = sys.modules["torch"]
    if not (tensor.is_cuda and type(tensor) is torch.Tensor and tensor.layout == torch.strided):
        return False
    storage = getattr(tensor, "untyped_storage", tensor.storage)()
    return not tensor.is_quantized and storage.nbytes() == tensor.numel() * tensor.element_size()


def _sizes(value: Any) -> Iterator[int]:
    if is_array(value):
        yield value.nbytes
    elif is_tensor(value) and not value.is_sparse:
        yield value.numel() * value.element_size()
    elif isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _sizes(item)


def _free_bytes() -> float:
    """Of the machine, and within the limits of a container or a Slurm job."""
    free = [math.inf]
    with contextlib.suppress(OSError, KeyError):
        free.append(1024 * _numbers(Path("/proc/meminfo"))["MemAvailable"])
        groups = Path("/proc/self/cgroup").read_text()
        for name in re.findall(r"(?m)^\d+:(?:memory)?:/(.*)", groups):
            for group in (Path(name), *Path(name).parents):
                free += _free_in_group(group)
    return min(free)


def _free_in_group(group: Path) -> Iterator[int]:
    with contextlib.suppress(OSError, KeyError, ValueError):  # version 2, whose limit may be "max"
        used = _numbers(_GROUPS / group / "memory.stat")
        yield int((_GROUPS / group / "memory.max").read_text()) - used["anon"] - used["shmem"]
    with contextlib.suppress(OSError, KeyError):
        used = _numbers(_GROUPS / "memory" / group / "memory.stat")
        yield used["hierarchical_memory_limit"] - used["total_rss"] - used["total_shmem"]


def _numbers(path: Path) -> dict[str, int]:
    return {name: int(number) for name, number in re.findall(r"(\w+):? +(\d+)", path.read_text())}
