"""ShardFiles: joins the FSDP2 shards of a machine's ranks into one plain state_dict.

`weightmesh run --ddp` saves the model by itself when the script cannot, as before an error. At such
a time the process groups may be destroyed or busy, so no collective can gather the shards. Each
rank writes its shards to a temporary file instead, and local rank 0 reads them all.
"""

from __future__ import annotations

import inspect
import time
from pathlib import Path
from typing import Any
from collections.abc import Mapping

import torch

from ..._values.values import local_part
from ..base import internals

# How long a rank may take to begin its file. Once it has begun, the writing may take any time.
_ARRIVAL_SECONDS = 60
_POLL_SECONDS = 0.02


class ShardFiles:
    """All `count` ranks call `offer`. Then rank 0 calls `join`, and `remove` when it is done.

    The files are named `stem`-0, `stem`-1 and so on.
    """

    def __init__(self, stem: Path, local_rank: int, count: int) -> None:
        self._paths = [stem.with_name(f"{stem.name}-{k}") for k in range(count)]
        self._own, self._is_first = self._paths[local_rank], local_rank == 0

    def offer(self, state: Mapping[str, Any]) -> None:
        """Writes this rank's part of each tensor, with its offsets.

        Raises OSError or RuntimeError.
        """
        # By name: the local values, the whole shape and the offsets. A value that is not sharded
        # has no shape or offsets, and only rank 0 writes it.
        parts: dict[str, tuple[object, ...]] = {}
        for name, value in state.items():
            part = local_part(value)
            if part is not value and part.shape != value.shape:
                offsets = internals.DTENSOR_CHUNKS.get()(value)[0].offsets
                parts[name] = part, value.shape, offsets
            elif self._is_first:
                parts[name] = part, None, None
        draft = _draft(self._own)
        try:
            draft.parent.mkdir(parents=True, exist_ok=True)
            draft.touch(0o600, exist_ok=False)
            # Bypass our hook of torch.save, which would record this file as a checkpoint.
            inspect.unwrap(torch.save)(parts, draft)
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
                    region = tuple(slice(x, x + n) for x, n in zip(offsets, part.shape))
                    state[name][region] = part
        return state

    def remove(self) -> None:
        for path in self._paths:
            path.unlink(missing_ok=True)

    def await_removal(self) -> None:
        """Waits until rank 0 has written the model and removed the files.

        A rank must not exit before that, because the first one that exits with an error ends all
        others.
        """
        self._wait(until_removed=True)

    def _wait(self, until_removed: bool) -> None:
        """Waits until all files exist, or with `until_removed` until ours is gone.

        Raises RuntimeError if some rank does not begin its file in time.
        """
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
    """The name that a file has while it is being written."""
    return path.with_name(f"{path.name}.draft")
