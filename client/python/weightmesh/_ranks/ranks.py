"""The interface for code that must run in step on all processes of one replica.

A *replica* is one copy of the model in a training run. It is one process, or several *ranks* under
DDP or FSDP2. Code that uses Ranks works for both, and need not import PyTorch. This base class is
the trivial case of one process, and process_group.py has the other.

A script may ask on any one rank for the training to stop early. All ranks must learn of that in the
same step, or some would wait in a collective for the others. The methods on stops ensure that.
"""

from __future__ import annotations

import contextlib
from typing import Callable, TypeVar

T = TypeVar("T")


class Ranks:
    """Unless it says otherwise, each method is a collective: all ranks call it, in the same order.

    If `act` raises on one rank, the error is raised on all of them.
    """

    rank = 0
    count = 1
    knows_of_stop = False  # some rank has called request_stop; all learn that in one call

    def on_all(self, act: Callable[[], T]) -> list[T]:
        """Calls act() on each rank, and returns all results by rank. They must be small."""
        return [act()]

    def on_first(self, act: Callable[[], T]) -> T:
        """Calls act() on rank 0, and returns its result on all ranks. It may hold large tensors."""
        return act()

    def holds_on_any(self, flag: bool) -> bool:
        """Whether `flag` is True on any rank. It is cheap enough to call in each step."""
        return flag

    def request_stop(self) -> None:
        """Not a collective, and it sends nothing. The next `on_all` carries the request."""
        self.knows_of_stop = True

    def all_request_stop(self, step: int) -> bool:
        """Whether all ranks have newly called request_stop in this step. Sets `knows_of_stop`."""
        return False

    def only_first_logs(self) -> contextlib.AbstractContextManager[None]:
        """Mutes the logger on all ranks but 0, for code that would log the same on each."""
        return contextlib.nullcontext()
