"""Layout: which ranks of a `weightmesh run --ddp` job run on which machine.

As under torchrun, each machine has its own --nproc-per-node, and the ranks are numbered through in
the order of the machines' node ranks.
"""

from __future__ import annotations

import bisect
import itertools
from collections.abc import Iterable


class Layout:
    """`sizes` has the number of ranks of each machine, by node rank."""

    def __init__(self, sizes: Iterable[int]) -> None:
        self.sizes = tuple(sizes)
        self._first_ranks = [0, *itertools.accumulate(self.sizes)]
        self.nnodes, self.world_size = len(self.sizes), self._first_ranks[-1]

    def ranks_of(self, node_rank: int) -> range:
        return range(self._first_ranks[node_rank], self._first_ranks[node_rank + 1])

    def node_of(self, rank: int) -> int:
        return bisect.bisect_right(self._first_ranks, rank) - 1

    def first_rank_beside(self, rank: int) -> int:
        """The global rank of local rank 0 on the machine of `rank`."""
        return self._first_ranks[self.node_of(rank)]
