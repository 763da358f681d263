"""Ranks: the processes that are one replica, and the one way to act on all of them."""

from __future__ import annotations

import contextlib
from typing import Any, Callable, ContextManager, TypeVar

T = TypeVar("T")


class Ranks:
    """A replica of one process. ProcessGroupRanks is for several processes.

    All ranks call each method together, in the same order. An error of `act` on one rank is raised
    on all of them.
    """

    rank = 0
    count = 1
    knows_of_stop = False  # a rank has called request_stop; all ranks learn that in the same call

    def on_all(self, act: Callable[[], T]) -> list[T]:
        """The results of act() by rank. They must be small."""
        return [act()]

    def on_first(self, act: Callable[[], T]) -> T:
        """Only rank 0 acts, and all get its result. It may hold large tensors."""
        return act()

    def holds_on_any(self, flag: bool) -> bool:
        """Whether any rank gives True. It sends one number, so each step may call it."""
        return flag

    def request_stop(self) -> None:
        """One rank may call this alone. It sends nothing: the next message has the request."""
        self.knows_of_stop = True

    def all_request_stop(self, step: int) -> bool:
        """Whether all ranks have newly asked, and call this in one step. Sets `knows_of_stop`."""
        return False

    def only_first_logs(self) -> ContextManager[Any]:
        """Mutes the log of the other ranks, for code that would log the same on each."""
        return contextlib.nullcontext()
