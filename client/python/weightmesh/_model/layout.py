"""The order in which the elements of a PyTorch tensor lie in memory."""
from __future__ import annotations

import torch


def memory_order(tensor):
    """The shape of the tensor with its slowest dimension first, and that order if it is unusual.

    (64, 8, 3, 3) in channels_last memory gives ([64, 3, 3, 8], "0231"). The order is "" for a
    row-major tensor, and for one with gaps or overlaps, which is mixed by a row-major copy.
    """
    shape = list(tensor.shape)
    if tensor.is_contiguous() or not is_dense(tensor):
        return shape, ""
    order = sorted(range(tensor.dim()), key=lambda k: -tensor.stride(k) if shape[k] > 1 else 1)
    return [shape[k] for k in order], "".join(map(str, order))


def is_dense(tensor) -> bool:
    """Whether the elements fill one stretch of memory, each of them once, in any order."""
    expected = 1
    for stride, size in sorted(zip(tensor.stride(), tensor.shape)):
        if size > 1:
            if stride != expected:
                return False
            expected *= size
    return True


def is_aligned(tensor: torch.Tensor) -> bool:
    """Whether the address is a multiple of an element's size. In a mapped file it may not be."""
    return tensor.data_ptr() % tensor.element_size() == 0
