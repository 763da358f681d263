"""Keeps the weights of a diverged training out of checkpoints, and out of a resumed model.

NaN is never a valid weight. Infinity can be: a buffer or a frozen parameter may hold a mask or a
bound, and a trained parameter may hold a constant -inf as a mask. So only +inf in a trained
parameter counts. `trained` has the names of those parameters within `weights`, a state_dict.
"""

from __future__ import annotations

import contextlib
import math
from typing import TYPE_CHECKING, Any
from collections.abc import Container, Mapping

from .._values.objects import Split
from .._values.values import is_array, is_tensor, local_part, tensors_in
from .entries import UnfitCheckpoint
from .locations import Location

if TYPE_CHECKING:
    import torch


def check_before_write(path: Location, weights: Mapping[str, Any], trained: Container[str]) -> None:
    """Raises ValueError for diverged weights, so that they never replace a good checkpoint."""
    if fault := _find_fault(weights, trained):
        raise ValueError(
            f"{fault}, so the checkpoint {path} is not written, and an earlier one stays. The "
            "training has diverged: resume with a lower learning rate"
        )


def check_after_read(
    path: Location,
    weights: Mapping[str, Any],
    trained: Container[str],
    error: type[UnfitCheckpoint] = UnfitCheckpoint,
) -> None:
    """Raises `error` if the checkpoint at `path` holds diverged weights."""
    if fault := _find_fault(weights, trained):
        raise error(
            f"the checkpoint {path} is damaged: {fault}, so the training had diverged before it "
            "was written. Put an earlier checkpoint or another replica's in its place, and lower "
            "the learning rate"
        )


def _find_fault(weights: Mapping[str, Any], trained: Container[str]) -> str:
    """Describes the first weight that has diverged. Empty if there is none."""
    for name, value in weights.items():
        maxima = []
        if is_tensor(value):
            # Split unwraps a Tensor subclass into the plain tensors that it contains.
            maxima = list(map(_maximum, tensors_in(Split(local_part(value)).data)))
        elif is_array(value) and value.size > 0 and value.dtype.kind not in "biuSU":
            maxima = [value.max()]  # max() propagates NaN
        if any(each != each for each in maxima):
            return f"{name} holds NaN"
        if name in trained and math.inf in maxima:
            return f"{name} holds infinity"
    return ""


def _maximum(tensor: torch.Tensor) -> float:
    """NaN or +inf if the tensor holds one, and otherwise 0."""
    if not (tensor.is_floating_point() or tensor.is_complex()):
        return 0.0
    with contextlib.suppress(RuntimeError, TypeError):  # not all types have a sum
        if tensor.is_floating_point() and tensor.sum() < math.inf:  # one pass, and no copy
            return 0.0
    with contextlib.suppress(NotImplementedError):  # a quantized subclass has few operators
        if tensor.isnan().any():
            return math.nan
    with contextlib.suppress(RuntimeError):  # complex and some 8-bit types have no +inf
        if tensor.isposinf().any():
            return math.inf
    return 0.0
