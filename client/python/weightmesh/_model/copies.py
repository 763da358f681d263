"""float32 copies of the tensors on which the library cannot work itself.

They write through `data`, so a tensor keeps its version: ModuleWeights decides what autograd learns.
"""
from __future__ import annotations

import contextlib

import torch

from .layout import is_aligned, is_dense


def make_copy(tensor, master, device):
    """None if the tensor is aligned float32 without gaps. Otherwise an object with `copy`, `load` and `store`."""
    if master is not None:
        return _Mastered(tensor, master, device)
    if tensor.device != device:
        return _Staged(tensor, device)
    if tensor.dtype == torch.float32:
        return None if is_dense(tensor) and is_aligned(tensor) else _Gathered(tensor)
    if tensor.dtype in (torch.bfloat16, torch.float16):
        return _Rounded(tensor)
    if tensor.dtype == torch.float64:
        return _Widened(tensor)
    raise TypeError(f"weights of type {tensor.dtype} cannot be mixed; use float32")


class _Staged:
    """A tensor on another device than the one that mixes. It crosses the bus in its own type."""

    def __init__(self, tensor, device):
        self._tensor = tensor.data
        self._stage = _like(tensor, device, tensor.dtype).copy_(self._tensor)
        self._inner = make_copy(self._stage, None, device)
        self.copy = self._stage if self._inner is None else self._inner.copy

    def load(self):
        self._stage.copy_(self._tensor)
        if self._inner is not None:
            self._inner.load()

    def store(self):
        if self._inner is not None:
            self._inner.store()
        self._tensor.copy_(self._stage)


class _Gathered:
    """A tensor with gaps between its elements, or an unaligned one that cannot move."""

    def __init__(self, tensor):
        self._tensor = tensor.data
        self.copy = _like(tensor)

    def load(self):
        self.copy.copy_(self._tensor)

    def store(self):
        self._tensor.copy_(self.copy)


class _Rounded(_Gathered):
    """A bfloat16 or float16 tensor. The copy keeps what rounding would lose from step to step.

    Without that, differences between replicas that are smaller than a rounding step would stay for
    ever. It takes 4 bytes a parameter.
    """

    def __init__(self, tensor):
        super().__init__(tensor)
        super().load()

    def load(self):
        kept = self.copy - self.copy.to(self._tensor.dtype)  # what the last store has rounded off
        # If the trainer has set a much smaller value, the old remainder is no rounding error of it.
        limits = torch.finfo(self._tensor.dtype)
        self.copy.copy_(self._tensor)
        fits = kept.abs() <= (self.copy.abs() + limits.tiny) * limits.eps
        self.copy += kept.masked_fill_(~fits, 0)


class _Widened:
    """A float64 tensor. Only the change goes through float32, so it keeps its own digits."""

    def __init__(self, tensor):
        self._tensor = tensor.data
        self.copy = _like(tensor)
        self._before = _like(tensor)

    def load(self):
        self.copy.copy_(self._tensor)
        self._before.copy_(self.copy)

    def store(self):
        moved = self._tensor + (self.copy.double() - self._before)
        # The values of other replicas may have replaced NaN.
        self._tensor.copy_(torch.where(self._before.isfinite(), moved, self.copy.double()))


class _Mastered:
    """A tensor that the optimizer overwrites in each step, from a float32 copy of its own."""

    def __init__(self, tensor, master, device):
        if master.shape != tensor.shape or master.dtype != torch.float32:
            raise ValueError(
                f"master_weights gave {master.dtype} of shape {tuple(master.shape)} for a parameter of "
                f"shape {tuple(tensor.shape)}; it must give float32 of the parameter's shape"
            )
        self._tensor = tensor.data
        self._master = master.data
        is_alike = master.device == device and master.stride() == tensor.stride()
        is_usable = is_alike and is_dense(master) and is_aligned(master)
        self.copy = self._master if is_usable else _like(tensor, device)

    def load(self):
        self.copy.copy_(self._master)

    def store(self):
        self._master.copy_(self.copy)
        self._tensor.copy_(self.copy)


def _like(tensor, device=None, dtype=torch.float32):
    """A tensor in the order of memory that memory_order names."""
    kept = torch.preserve_format if is_dense(tensor) else torch.contiguous_format
    options = {"device": device, "dtype": dtype, "memory_format": kept, "requires_grad": False}
    if device is not None and device.type == "cpu" and tensor.device != device:
        with contextlib.suppress(RuntimeError):  # the system may lock no more memory
            return torch.empty_like(tensor, pin_memory=True, **options)
    return torch.empty_like(tensor, **options)
