"""ShardFiles: joins the FSDP2 shards of a machine's ranks into one plain state_dict, for rescue.py.

The ranks hand their shards over in temporary files. A collective would not do, because a rescue may
come when the process groups are destroyed or busy.
"""

from __future__ import annotations

import inspect
import time
from pathlib import Path
from typing import Any, Mapping

import torch

from .._state.values import local_part
from . import internals

_ARRIVAL_SECONDS = 60  # for a rank to begin its file; the writing may take any time
_POLL_SECONDS = 0.02


class ShardFiles:
    """All `count` ranks call `offer`. Then rank 0 calls `join`, and `remove` when it is done."""

    def __init__(self, stem: Path, local_rank: int, count: int) -> None:
        self._paths = [stem.with_name(f"{stem.name}-{k}") for k in range(count)]
        self._own, self._is_first = self._paths[local_rank], local_rank == 0

    def offer(self, state: Mapping[str, Any]) -> None:
        """Writes this rank's part of each tensor, with its offsets.

        Raises OSError or RuntimeError.
        """
        parts: dict[str, tuple[object, ...]] = {}
        for name, value in state.items():
            if (part := local_part(value)) is not value and part.shape != value.shape:
                parts[name] = part, value.shape, internals.DTENSOR_CHUNKS.get()(value)[0].offsets
            elif self._is_first:
                parts[name] = part, None, None
        draft = _draft(self._own)
        try:
            draft.parent.mkdir(parents=True, exist_ok=True)
            draft.touch(0o600, exist_ok=False)
            inspect.unwrap(torch.save)(parts, draft)  # the hook would record it as a checkpoint
            draft.rename(self._own)
        finally:
            draft.unlink(missing_ok=True)

    def join(self) -> dict[str, Any]:
        """Waits for the files of all ranks, and returns the whole tensors."""
        self._wait(until_removed=False)
        state: dict[str, Any] = {}
        for path in self._paths:
            parts = torch.load(path, "cpu", weights_only=True, mmap=True)
            for name, (part, shape, offsets) in parts.items():
                if name not in state:
                    state[name] = part if shape is None else part.new_empty(shape)
                if shape is not None and part.numel():
                    state[name][tuple(slice(x, x + n) for x, n in zip(offsets, part.shape))] = part
        return state

    def remove(self) -> None:
        for path in self._paths:
            path.unlink(missing_ok=True)

    def await_removal(self) -> None:
        """Waits until rank 0 has written the model.

        The first rank that exits with an error ends all others.
        """
        self._wait(until_removed=True)

    def _wait(self, until_removed: bool) -> None:
        seen_at = time.monotonic()
        while self._own.exists() and (until_removed or not all(map(Path.exists, self._paths))):
            absent = [
                k for k, x in enumerate(self._paths) if not (_draft(x).exists() or x.exists())
            ]
            if not absent:
                seen_at = time.monotonic()
            elif time.monotonic() > seen_at + _ARRIVAL_SECONDS:
                self.remove()
                raise RuntimeError(f"local rank {absent[0]} has not given its shard")
            time.sleep(_POLL_SECONDS)


def _draft(path: Path) -> Path:
    return path.with_name(f"{path.name}.draft")
