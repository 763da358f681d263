"""Key: identifies one all-gather between the machines of a `weightmesh run --ddp` job.

The daemons serve all-gathers in the order of their sequence numbers, which may have gaps. There are
two main uses. A collective of the script takes one all-gather or several, its *pieces*. An
*average* of the machines' weights begins with an all-gather called the *vote*, and has later
*phases*: the levels of a reduction tree, and a comparison of checksums.

Each collective has a block of numbers, so machines keep counting alike even if one of them has
missed some pieces or averages. A block holds, in this order:

1. the pieces of that collective;
2. the later phases of the averages that precede the next collective;
3. the votes of those averages.

A lower key interrupts a machine that awaits a higher one. So later phases come before votes, and no
new average can interrupt one that has begun. Among themselves the phases ascend in time.
"""

from __future__ import annotations

from typing import NamedTuple

# The purposes, as in collective::Purpose. JOIN gives a new machine the others' position.
AVERAGE, SCRIPT, JOIN = range(3)

_BLOCK = 1 << 16  # sequence numbers end at 2**48, which leaves room for 2**32 collectives
ATTEMPTS_MAX = 256  # of averages within one step, between two collectives
PHASES_MAX = 12  # the vote, the checksums, and the 10 levels of a binary tree of 1024 machines
PIECES_MAX = _BLOCK - PHASES_MAX * ATTEMPTS_MAX


class Key(NamedTuple):
    """Keys compare as tuples, which is the order in which the daemons serve them."""

    sequence: int = 0
    purpose: int = SCRIPT
    step: int = 0  # 0 for SCRIPT

    @staticmethod
    def of_collective(number: int, piece: int = 0) -> Key:
        assert 0 <= piece < PIECES_MAX
        return Key(number * _BLOCK + piece)

    @staticmethod
    def of_vote(next_collective: int, step: int, attempt: int) -> Key:
        """The key of a vote, at the end of the block before `next_collective`."""
        assert next_collective > 0 and 0 <= attempt < ATTEMPTS_MAX
        return Key(next_collective * _BLOCK - ATTEMPTS_MAX + attempt, AVERAGE, step)

    @property
    def is_vote(self) -> bool:
        return self.purpose == AVERAGE and self.sequence % _BLOCK >= _BLOCK - ATTEMPTS_MAX

    @property
    def attempt(self) -> int:
        """Of a vote or a later phase: how many votes came before it in the same step."""
        return self.sequence % ATTEMPTS_MAX

    def for_checksums(self) -> Key:
        return self._phase(1)

    def for_tree_level(self, level: int) -> Key:
        return self._phase(PHASES_MAX - 1 - level)

    def is_later_phase_of(self, vote: Key) -> bool:
        return vote.is_vote and self in map(vote._phase, range(1, PHASES_MAX))

    def _phase(self, number: int) -> Key:
        """The key of a later phase, which lies `number` times ATTEMPTS_MAX before the vote."""
        assert self.is_vote and 0 < number < PHASES_MAX
        return self._replace(sequence=self.sequence - number * ATTEMPTS_MAX)
