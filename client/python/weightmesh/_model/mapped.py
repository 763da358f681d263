"""Moves tensors that are memory-mapped from a file into ordinary memory, if syncing needs it.

safetensors and `torch.load(mmap=True)` can leave parameters in a mapping. A sync with other
replicas writes to them in place, which would crash on a read-only mapping, and would change the
file behind a shared one. Each tensor keeps its identity, so optimizers and hooks are not affected.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterable, Iterator

import torch

from .layout import is_aligned


def move_mapped(mixed: Iterable[torch.Tensor], module: torch.nn.Module) -> None:
    """Moves each synced tensor in `mixed` that is unaligned, read-only, or backed by a shared file.

    Parameters and buffers of `module` that share memory with such a tensor move with it, so ties
    stay. A view that is kept outside the module stays in the old memory.
    """
    borrowed = [tensor for tensor in mixed if _is_borrowed(tensor)]
    protected = _protected_ranges() if borrowed else []
    unfit = {
        id(tensor)
        for tensor in borrowed
        if not is_aligned(tensor) or any(tensor.data_ptr() in part for part in protected)
    }
    if not unfit:
        return
    for group in _overlapping(filter(_is_borrowed, [*module.parameters(), *module.buffers()])):
        if any(id(tensor) in unfit for tensor in group):
            _move(group)


def _is_borrowed(tensor: torch.Tensor) -> bool:
    """Whether a plain tensor lies in host memory that PyTorch has not allocated."""
    if tensor.device.type != "cpu" or tensor.layout != torch.strided or not tensor.numel():
        return False
    if type(tensor.data) is not torch.Tensor:  # such as a DTensor, which has no memory of its own
        return False
    return not tensor.untyped_storage().resizable()


def _protected_ranges() -> list[range]:
    """The addresses at which a write would crash the process or change a file."""
    ranges = []
    with open("/proc/self/maps", "rb") as mappings:
        for line in mappings:
            addresses, access, *_, path = line.rstrip().split(maxsplit=5)
            # Memory that is shared between processes has a deleted file, or a file in /dev.
            is_shared_file = (
                b"s" in access and not path.startswith(b"/dev/") and os.path.isfile(path)
            )
            if is_shared_file or b"w" not in access:
                begin, end = addresses.split(b"-")
                ranges.append(range(int(begin, 16), int(end, 16)))
    return ranges


def _end(tensor: torch.Tensor) -> int:
    """The address behind the last element."""
    last = sum((size - 1) * tensor.stride(k) for k, size in enumerate(tensor.shape))
    return tensor.data_ptr() + (last + 1) * tensor.element_size()


def _overlapping(tensors: Iterable[torch.Tensor]) -> Iterator[list[torch.Tensor]]:
    """Groups of tensors that share memory, each sorted by address."""
    group: list[torch.Tensor] = []
    end = 0
    for tensor in sorted(tensors, key=torch.Tensor.data_ptr):
        if group and tensor.data_ptr() >= end:
            yield group
            group = []
        group.append(tensor)
        end = max(end, _end(tensor))
    if group:
        yield group


def _move(group: list[torch.Tensor]) -> None:
    """Copies the memory of overlapping tensors once, and points all of them at the copy."""
    begin = group[0].data_ptr()
    with torch.inference_mode(group[0].is_inference()):
        memory = torch.empty(max(map(_end, group)) - begin, dtype=torch.uint8, device="cpu")
        ctypes.memmove(memory.data_ptr(), begin, len(memory))
        for tensor in group:
            part = memory[tensor.data_ptr() - begin : _end(tensor) - begin]
            tensor.data = part.view(tensor.dtype).as_strided(tensor.shape, tensor.stride())
