"""The order in which the elements of a PyTorch tensor lie in memory."""
from __future__ import annotations

import torch


def memory_order(tensor):
    """The shape of the tensor with its slowest dimension first, and that order if it is unusual.

    (64, 8, 3, 3) in channels_last memory gives ([64, 3, 3, 8], "0231"). The order is "" for a
    row-major tensor, and for one with gaps or overlaps, which is mixed by a row-major copy.
    """
    order = _unusual_order(tensor)
    return [tensor.shape[k] for k in order or range(tensor.dim())], "".join(map(str, order))


def permuted(tensor: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """A view whose dimensions are in the memory_order of `like`."""
    order = _unusual_order(like)
    return tensor.permute(order) if order else tensor


def views_of(tensor: torch.Tensor, begin: int, end: int) -> list[torch.Tensor]:
    """Views of these elements in row-major order. Only a tensor with gaps needs more than one."""
    if tensor.is_contiguous():
        return [tensor.view(-1)[begin:end]]
    views, row = [], tensor[0].numel()
    while begin < end:
        index, offset = divmod(begin, row)
        if offset or end - begin < row:
            views += views_of(tensor[index], offset, min(end - index * row, row))
            begin = (index + 1) * row
        else:
            views.append(tensor[index : end // row])
            begin = end // row * row
    return views


def _unusual_order(tensor: torch.Tensor) -> list[int]:
    if tensor.is_contiguous() or not is_dense(tensor):
        return []
    return sorted(range(tensor.dim()), key=lambda k: -tensor.stride(k) if tensor.shape[k] > 1 else 1)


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
