"""WorldRanks: all present ranks of the job, for code that the callbacks use, too."""

from __future__ import annotations

import pickle
from typing import Callable, TypeVar

from .._ranks.ranks import Ranks
from .agent_client import AgentClient
from .collectives import Collectives

T = TypeVar("T")


class WorldRanks(Ranks):
    """The lowest present rank counts as rank 0. Use it for one task, because that may change."""

    def __init__(self, agent: AgentClient, collectives: Collectives) -> None:
        self._collectives = collectives
        self.rank, self.count = 0 if agent.is_lowest else agent.rank, agent.world_size

    def on_all(self, act: Callable[[], T]) -> list[T]:
        """Raises an error of any rank as RuntimeError."""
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
        if not (result := self.on_all(lambda: [act()] if self.rank == 0 else [])[0]):
            raise RuntimeError("the lowest rank has been lost meanwhile")
        return result[0]

    def holds_on_any(self, flag: bool) -> bool:
        return any(self.on_all(lambda: flag))
