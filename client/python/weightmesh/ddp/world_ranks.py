"""WorldRanks: runs a function on all ranks of a `--ddp` job, or on the lowest, and shares the
results.

It implements the interface `Ranks`, so that `--ddp` can use the checkpoint code of the framework
callbacks.
"""

from __future__ import annotations

import pickle
from typing import Callable, TypeVar

from .._ranks.ranks import Ranks
from .agent_client import AgentClient
from .collectives import Collectives

T = TypeVar("T")


class WorldRanks(Ranks):
    """The lowest present rank counts as rank 0.

    That may change, so make a new object for each task.
    """

    def __init__(self, agent: AgentClient, collectives: Collectives) -> None:
        self._collectives = collectives
        self.rank, self.count = 0 if agent.is_lowest else agent.rank, agent.world_size

    def on_all(self, act: Callable[[], T]) -> list[T]:
        """Returns the results of all present ranks.

        An error on any rank is raised on all as RuntimeError.
        """
        try:
            own = pickle.dumps((act(), None))
        except Exception as error:
            own = pickle.dumps((None, str(error)))
        values = self._collectives.gather_present("a checkpoint", own)
        results, errors = zip(*map(pickle.loads, values.values()))
        for text in errors:
            if text is not None:
                raise RuntimeError(text)
        return list(results)

    def on_first(self, act: Callable[[], T]) -> T:
        """Runs `act` on the lowest rank, and returns its result on all ranks."""
        if not (result := self.on_all(lambda: [act()] if self.rank == 0 else [])[0]):
            raise RuntimeError("the lowest rank has been lost meanwhile")
        return result[0]

    def holds_on_any(self, flag: bool) -> bool:
        return any(self.on_all(lambda: flag))
