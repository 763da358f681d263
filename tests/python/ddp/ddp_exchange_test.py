"""Tests what a large collective of `--ddp` returns if machines vanish while its data travels.

Only a job with `--keep-going` uses such a result. Rank 0 is real, and a mock of its agent answers
for the other ranks. Rank k's data consists of the number 10**k, so a sum shows who is in it.
"""

import array
import os
import unittest
from unittest import mock

import daemons  # noqa: F401 (it finds the package)

from weightmesh._native.bulk import Reduction, WindowError
from weightmesh.ddp.base.layout import Layout
from weightmesh.ddp.collectives.exchange import Exchange, Route

RANKS = 4
PIECE = 1 << 18  # the numbers of one rank in one all-gather
PIECES = 3
EVERYONE = range(RANKS)


def numbers(rank, count=PIECES * PIECE):
    return (array.array("d", [10**rank]) * count).tobytes()


class LostMachines(unittest.TestCase):
    def exchange(self, *senders):
        """The data path fails. `senders` then has the ranks that are heard in each piece."""
        agent = mock.Mock(rank=0, nnodes=RANKS, world_size=RANKS, layout=Layout([1] * RANKS))
        agent.collective_count = 0
        pieces = [{k: numbers(k, PIECE) for k in each} for each in senders]
        agent.values_by_rank.side_effect = [{0: b"-it has failed"}, *pieces]
        window = mock.Mock(**{"open.side_effect": WindowError("it has failed")})
        self.enterContext(mock.patch.dict(os.environ, WEIGHTMESH_SOCKET="unused"))
        route = Route(agent, mock.Mock(), window, self.fail)
        exchange = Exchange(route, "a collective", numbers(0), source=None, is_local=False)
        exchange.meet(dict.fromkeys(EVERYONE, b""), dict.fromkeys(EVERYONE, len(numbers(0))))
        return exchange

    def sums(self, exchange):
        """The distinct values in each piece of a sum."""
        result = exchange.reduce(Reduction("float64", "SUM", RANKS), slice(None), EVERYONE)
        values = memoryview(result).cast("d")
        return [set(values[k * PIECE : (k + 1) * PIECE]) for k in range(PIECES)]

    def test_each_piece_of_a_sum_is_scaled_up_from_the_ranks_that_are_left(self):
        exchange = self.exchange(EVERYONE, [0, 1], EVERYONE)
        self.assertEqual(self.sums(exchange), [{1111}, {22}, {22}])
        self.assertEqual(exchange.present, [0, 1])

    def test_a_machine_that_is_cut_off_estimates_a_sum_from_its_own_data(self):
        exchange = self.exchange(EVERYONE, [], [])
        self.assertEqual(self.sums(exchange), [{1111}, {4}, {4}])
        self.assertEqual(exchange.present, [0])

    def test_a_gather_leaves_out_the_ranks_whose_data_has_a_gap(self):
        gathered = self.exchange(EVERYONE, [0, 3], EVERYONE).select(lambda _: slice(None), {})
        self.assertEqual(list(gathered), [0, 3])
        self.assertTrue(all(bytes(each) == numbers(k) for k, each in gathered.items()))


if __name__ == "__main__":
    unittest.main()
