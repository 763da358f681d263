"""Ranks: the processes that are one replica, and the one way to act on all of them."""

from __future__ import annotations

import contextlib
from typing import Any, Callable, ContextManager, TypeVar

T = TypeVar("T")


class Ranks:
    """This class is a process by itself. ProcessGroupRanks is for several.

    All ranks call each method together, in the same order. An error of `act` on one rank is raised
    on all of them.
    """

    rank = 0
    count = 1
    knows_of_stop = False  # a rank has called ask_to_stop; all ranks learn that in the same call

    def on_all(self, act: Callable[[], T]) -> list[T]:
        """The results of act() by rank. They must be small."""
        return [act()]

    def on_first(self, act: Callable[[], T]) -> T:
        """Only rank 0 acts, and all get its result. It may hold large tensors."""
        return act()

    def ask_to_stop(self) -> None:
        """One rank may call this alone. It sends nothing: the next message carries the wish."""
        self.knows_of_stop = True

    def all_ask_to_stop(self, step: int) -> bool:
        """Whether all ranks have newly asked, and call this in one step. Sets `knows_of_stop`."""
        return False

    def only_first_logs(self) -> ContextManager[Any]:
        """For code that finds the same on all ranks."""
        return contextlib.nullcontext()
