"""Notices by a few elements of each tensor that the script has changed weights, in whatever way."""

from __future__ import annotations

from typing import Any, Sequence

_ELEMENTS = 32  # from the middle of each tensor


class Samples:
    """Of NumPy arrays or PyTorch tensors, as long as these keep their memory."""

    def __init__(self, values: Sequence[Any]) -> None:
        kinds: dict[Any, dict[int, Any]] = {}
        for k, value in enumerate(values):
            kind = value.dtype, getattr(value, "device", None)
            kinds.setdefault(kind, {})[k] = _middle(value)
        self._views = [list(views.values()) for views in kinds.values()]
        self._sizes = {k: len(view) for views in kinds.values() for k, view in views.items()}

    def owners(self) -> list[int]:
        """For each element of `take`, the position of its tensor in `values`."""
        return [k for k, size in self._sizes.items() for _ in range(size)]

    def take(self) -> list[Any]:
        """Copies that stay on their devices, so this waits for no GPU."""
        if not hasattr(self._views[0][0], "detach"):
            return [view.copy() for views in self._views for view in views]
        import torch

        # Autocast refuses to join tensors of the other half precision, unless they have an `out`.
        return [torch.cat(views, out=views[0].new_empty(0)) for views in self._views]


def are_equal(first: Sequence[Any], second: Sequence[Any]) -> bool:
    """Of two results of `take`."""
    return [each.tolist() for each in first] == [each.tolist() for each in second]


def _middle(value: Any) -> Any:
    if hasattr(value, "detach"):
        value = value.detach()
        while value.dim() > 1 and not value.is_contiguous():
            value = value.select(value.stride().index(max(value.stride())), 0)
    value = value if value.ndim == 1 else value.reshape(-1)
    first = max(len(value) - _ELEMENTS, 0) // 2
    return value[first : first + _ELEMENTS]
