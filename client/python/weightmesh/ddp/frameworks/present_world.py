"""Runs a framework's code in a world of just the ranks that are present.

A job that deals its work (dealing.py) keeps its world size while machines come and go. But a metric
or an evaluation must not count a rank that is absent. Within `among_present`, torch.distributed
therefore shows a *narrowed* world, whose ranks are numbered without gaps. If a machine comes or
goes meanwhile, all ranks see that in the same collective, and run the code again.
"""

from __future__ import annotations

import contextlib
from typing import Callable, TypeVar
from collections.abc import Iterator

from ...integrations._saving import replaced
from ..collectives.collectives import MembersChanged
from ..run.rank import Rank

T = TypeVar("T")
# Takes this rank's number and the size of the narrowed world, and shows them to a framework.
Show = Callable[[int, int], contextlib.AbstractContextManager[object]]


@contextlib.contextmanager
def _show_nothing(rank: int, size: int) -> Iterator[None]:
    yield


def among_present(
    rank: Rank, act: Callable[[], T], show: Show = _show_nothing, is_long: bool = False
) -> T:
    """All ranks call it. For an `act` that `is_long`, they first check who is present."""
    if not rank.may_lack_ranks or rank.collectives.is_narrowed:
        return act()
    collectives = rank.collectives
    if is_long or rank.agent.is_joining:
        with rank.passes.internal():
            collectives.members = sorted(collectives.gather_present("an evaluation", b""))
    while True:
        shown = show(collectives.narrowed_rank, len(collectives.members))
        with contextlib.suppress(MembersChanged), replaced(collectives, is_narrowed=True), shown:
            return act()
