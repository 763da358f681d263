"""Walks models that are given to Mesh as nested dicts, lists and tuples, like the pytrees of JAX.

The leaves are NumPy arrays, or PyTorch modules and tensors. Each leaf's path becomes its name, by
which replicas and checkpoints identify it.
"""

from __future__ import annotations

from typing import Any
from collections.abc import Mapping

CONTAINERS = (Mapping, list, tuple)


def children(tree: Any) -> list[tuple[str, Any]]:
    """The direct children with their names. As in JAX, None counts as no child."""
    keys = tree if isinstance(tree, Mapping) else getattr(tree, "_fields", range(len(tree)))
    items = tree.values() if isinstance(tree, Mapping) else tree
    return [(str(key), item) for key, item in zip(keys, items) if item is not None]


def flatten(tree: Any, prefix: str = "") -> dict[str, Any]:
    """The leaves by their paths, such as "layers/0/kernel"."""
    leaves: dict[str, Any] = {}
    for name, item in children(tree):
        path = prefix + name
        found = flatten(item, f"{path}/") if isinstance(item, CONTAINERS) else {path: item}
        if not leaves.keys().isdisjoint(found):
            raise ValueError(f"two parts of the model have the path {path}: rename one")
        leaves.update(found)
    return leaves
