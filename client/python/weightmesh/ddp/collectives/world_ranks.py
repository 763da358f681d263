"""WorldRanks: runs a function on all ranks of a `--ddp` job, or on the lowest, and shares results.

The checkpoint code of the Lightning and transformers callbacks coordinates its processes through
the interface `Ranks`. This class implements it for a job that spans machines, so that `weightmesh
run --ddp` can reuse that code. Machines may have died, so only the *present* ranks take part. Each
method is a collective: all of them must call it.

`agent` is this rank's connection to the process that replaces torchrun on its machine. It knows the
rank's place in the job, and reaches the other machines.
"""

from __future__ import annotations

import contextlib
import pickle
from pathlib import Path
from typing import Callable, TypeVar

from ..._ranks.ranks import Ranks
from .agent_client import AgentClient
from .collectives import Collectives

T = TypeVar("T")


class WorldRanks(Ranks):
    """The lowest present rank counts as rank 0.

    That may change, so make a new object for each task.
    """

    def __init__(self, agent: AgentClient, collectives: Collectives) -> None:
        self._agent, self._collectives = agent, collectives
        self.rank = 0 if agent.is_lowest else agent.rank
        self.count = agent.world_size

    def lead_each_disk(self, folder: str) -> WorldRanks:
        """Returns ranks of which one counts as rank 0 on each disk that has such a `folder`.

        Each machine leaves a file there, and leads unless it sees that of a lower one.
        """
        agent, leaders = self._agent, WorldRanks(self._agent, self._collectives)
        if "://" in folder:
            return leaders
        marks = [Path(folder, f".weightmesh-{agent.generation:x}-{k}") for k in range(agent.nnodes)]
        own = marks[agent.node_rank]
        if agent.local_rank == 0:
            with contextlib.suppress(OSError):
                own.parent.mkdir(parents=True, exist_ok=True)
                own.touch()
        self.on_all(bool)
        if agent.local_rank == 0 and next(filter(Path.exists, marks), None) == own:
            leaders.rank = 0
        self.on_all(bool)
        with contextlib.suppress(OSError):
            own.unlink()
        return leaders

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
        # The result travels in a list, because None is a valid result. An empty list means that
        # rank 0 has died, and the first answer is that of another rank.
        answers = self.on_all(lambda: [act()] if self.rank == 0 else [])
        if not answers[0]:
            raise RuntimeError("the lowest rank has been lost meanwhile")
        return answers[0][0]

    def holds_on_any(self, flag: bool) -> bool:
        return any(self.on_all(lambda: flag))
