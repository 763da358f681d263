"""Takes the snapshot of tensors that a checkpoint stores.

A background write needs a copy of every tensor in host memory, because the training changes the
originals meanwhile. A blocking write needs no copy. This module makes the copies, and checks
beforehand that the host has enough free memory for them.

A writer calls `check_room` if it needs copies, and then passes the state_dicts to the `simplify`
method of a Capturer. That calls `_convert` for each nested value.
"""

from __future__ import annotations

import contextlib
import math
import re
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Any, Callable, NamedTuple
from collections.abc import Iterator, Mapping

from .._values.values import Simplifier, is_array, is_tensor

if TYPE_CHECKING:
    import torch

# The share of the free memory that a snapshot may take. It leaves room for another replica on this
# machine, which may take its snapshot at the same time.
_FREE_SHARE_MAX = 0.5
# A smaller snapshot is always allowed, so small models never read the memory statistics.
_SMALL_BYTES = 1 << 26
_GROUPS = Path("/sys/fs/cgroup")  # where Linux shows the memory limits of containers and Slurm jobs


class Capture(NamedTuple):
    """How tensors get into one checkpoint."""

    copies: bool = False  # True: copy all tensors, so that training can continue during the write
    # Maps a tensor or an array to a new one in host memory that is stored instead. If it returns
    # None, the original is stored. This lets a periodic checkpoint hold the model that all
    # replicas share, in place of this replica's own weights.
    substitute: Callable[[object], object] | None = None


class NoRoom(MemoryError):
    """The host has too little free memory for a snapshot."""


class Capturer(Simplifier):
    """Converts a state_dict to the plain values that a file stores, and applies a Capture.

    The base class does the conversion. `uses_torch` says that the file holds tensors and not NumPy
    arrays. `streams` says that its writer fetches one tensor at a time from the GPU. Unless a copy
    is needed, tensors then stay on their device.
    """

    def __init__(self, uses_torch: bool, capture: Capture, streams: bool) -> None:
        super().__init__(uses_torch, capture.copies)
        self._substitute = capture.substitute
        self._streams = streams and not capture.copies

    def _convert(self, value: Any, path: str) -> tuple[Any, ...]:
        """Returns a tuple whose first item is the value to store, as the base class expects."""
        has_stored_type = is_tensor(value) if self._uses_torch else is_array(value)
        if has_stored_type:
            substitute = None if self._substitute is None else self._substitute(value)
            if substitute is not None:
                return (substitute,)
            if self._streams and _fills_gpu_storage(value.detach()):
                return (value.detach(),)
        return super()._convert(value, path)


def check_room(values: object) -> None:
    """Raises NoRoom if a copy of the tensors in `values` would not fit into host memory.

    Catching MemoryError is not enough: Linux grants the allocation and then kills the process.
    """
    needed = sum(_sizes(values))
    if needed <= _SMALL_BYTES:
        return
    free = _free_bytes()
    if needed > _FREE_SHARE_MAX * free:
        raise NoRoom(f"a copy needs {needed / 1e9:.1f} of the host's {free / 1e9:.1f} free GB")


def _fills_gpu_storage(tensor: torch.Tensor) -> bool:
    """Whether this is a plain CUDA tensor that spans its whole storage.

    A smaller view must be copied first, because torch.save writes the whole storage.
    """
    torch = sys.modules["torch"]
    if not (tensor.is_cuda and type(tensor) is torch.Tensor and tensor.layout == torch.strided):
        return False
    storage = getattr(tensor, "untyped_storage", tensor.storage)()
    return not tensor.is_quantized and storage.nbytes() == tensor.numel() * tensor.element_size()


def _sizes(value: object) -> Iterator[int]:
    """The size in bytes of each tensor and array in a nested value."""
    if is_array(value):
        yield value.nbytes
    elif is_tensor(value) and not value.is_sparse:
        yield value.numel() * value.element_size()
    elif isinstance(value, (Mapping, list, tuple)):
        for item in value.values() if isinstance(value, Mapping) else value:
            yield from _sizes(item)


def _free_bytes() -> float:
    """The free host memory: the least of what the machine and each enclosing cgroup have left."""
    free = [math.inf]
    with contextlib.suppress(OSError, KeyError):
        free.append(1024 * _numbers(Path("/proc/meminfo"))["MemAvailable"])
        groups = Path("/proc/self/cgroup").read_text()
        for name in re.findall(r"(?m)^\d+:(?:memory)?:/(.*)", groups):
            for group in (Path(name), *Path(name).parents):
                free += _free_in_group(group)
    return min(free)


def _free_in_group(group: Path) -> Iterator[int]:
    """The bytes left under the limit of one cgroup, v2 or v1. Yields nothing without a limit."""
    with contextlib.suppress(OSError, KeyError, ValueError):  # version 2, whose limit may be "max"
        used = _numbers(_GROUPS / group / "memory.stat")
        yield int((_GROUPS / group / "memory.max").read_text()) - used["anon"] - used["shmem"]
    with contextlib.suppress(OSError, KeyError):
        used = _numbers(_GROUPS / "memory" / group / "memory.stat")
        yield used["hierarchical_memory_limit"] - used["total_rss"] - used["total_shmem"]


def _numbers(path: Path) -> dict[str, int]:
    """Parses a file with lines such as "MemAvailable: 123" or "anon 456"."""
    return {name: int(number) for name, number in re.findall(r"(\w+):? +(\d+)", path.read_text())}
