"""weightmesh_weights.orthogonalize, by the matrix product of PyTorch or NumPy."""

from __future__ import annotations

import ctypes
import math
from typing import Any

from .pieces import flat

# The Newton-Schulz iteration of Muon: kellerjordan.github.io/posts/muon
_ITERATIONS = 5
_LINEAR, _CUBIC, _QUINTIC = 3.4445, -4.775, 2.0315


def turn(value: Any, matrix: Any, home: Any = None) -> None:
    """`matrix` is the weightmesh_matrix of `value`. A tensor is multiplied on `home`."""
    shape = matrix.rows, matrix.columns
    memory: Any = (ctypes.c_float * math.prod(shape)).from_address(matrix.outer)
    weights = flat(value).reshape(shape)
    if home is None:
        import numpy

        outer = numpy.frombuffer(memory, numpy.float32).reshape(shape)
        if (change := _change(weights - outer, matrix.share)) is not None:
            change *= weights != 0
            weights += change
            outer += change
        return
    import torch

    on_host = torch.frombuffer(memory, dtype=torch.float32).view(shape)
    moved = on_host.to(weights.device)
    change = _change((weights - moved).to(home), matrix.share, _fast_type(home))
    if change is not None:
        change = change.to(weights.device) * (weights != 0)
        weights += change
        on_host.copy_(moved.add_(change))


def _fast_type(device: Any) -> Any:
    """GPUs multiply bfloat16 many times as fast as float32, and its precision is enough."""
    import torch

    is_nvidia = device.type == "cuda" and torch.version.cuda is not None
    has_it = is_nvidia and torch.cuda.get_device_capability(device)[0] >= 8
    return torch.bfloat16 if has_it else None


def _change(momentum: Any, share: float, fast_type: Any = None) -> Any:
    """share * (O(momentum) - momentum). None if the momentum is 0 or not finite."""
    norm = _norm(momentum)
    if not 0 < norm < math.inf:
        return None
    is_tall = momentum.shape[0] > momentum.shape[1]
    wide = (momentum.T if is_tall else momentum) / norm
    if fast_type is not None:
        wide = wide.to(fast_type)
    for _ in range(_ITERATIONS):
        square = wide @ wide.T
        wide = _LINEAR * wide + (_CUBIC * square + _QUINTIC * (square @ square)) @ wide
    if hasattr(wide, "float"):  # also under autocast
        wide = wide.float()
    return share * (norm / _norm(wide) * (wide.T if is_tall else wide) - momentum)


def _norm(matrix: Any) -> float:
    return math.sqrt((matrix * matrix).sum())
