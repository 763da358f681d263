"""Tests ChaosPlan, the seeded schedule of faults behind `weightmesh_demo --chaos`.

A *strike* is one action on one node: a kill, a pause, a drain, or a return (whose fault is None).
The plan must be reproducible, and leave enough nodes to train. No process runs here.
"""

import collections
import itertools
import unittest

import demos  # noqa: F401
from weightmesh_demo.chaos_plan import PAUSES, Fault, ChaosPlan, Presence

HERE, LEAVING, AWAY, COMING = Presence
STRIKES = 2000
AFTER = {Fault.KILL_TRAINER: AWAY, Fault.KILL_DAEMON: AWAY, Fault.DRAIN: LEAVING, None: COMING}


def history(seed, count):
    """Yields each strike with the nodes' states after it. A drain or a return takes one strike."""
    plan, nodes = ChaosPlan(seed, count), [HERE] * count
    for _ in range(STRIKES):
        strike = plan.next(nodes)
        nodes = [{LEAVING: AWAY, COMING: HERE}.get(node, node) for node in nodes]
        nodes[strike.node] = AFTER.get(strike.fault, nodes[strike.node])
        yield strike, nodes


class ChaosPlanTest(unittest.TestCase):
    def test_a_seed_gives_the_strikes_of_earlier_releases(self):
        first = [strike[:2] for strike, _ in history(seed=1, count=8)][:3]
        self.assertEqual(first, [(4, Fault.PAUSE_TRAINER), (3, Fault.DRAIN), (7, Fault.DRAIN)])
        self.assertEqual(list(history(seed=1, count=8)), list(history(seed=1, count=8)))
        self.assertNotEqual(list(history(seed=1, count=8)), list(history(seed=2, count=8)))

    def test_everything_happens_to_everyone(self):
        nodes, faults, pauses = zip(*(strike for strike, _ in history(seed=1, count=8)))
        self.assertEqual(set(nodes), set(range(8)))
        self.assertGreater(min(map(collections.Counter(faults).get, [*Fault, None])), STRIKES / 20)
        self.assertTrue(0 <= min(pauses) < max(pauses) < 1.5)

    def test_few_are_missing_none_for_long_and_never_the_first(self):
        for count, missing_max in (3, 1), (4, 2), (8, 3):
            states = [nodes for _, nodes in history(7, count)]
            self.assertEqual({nodes[0] for nodes in states}, {HERE})
            self.assertEqual(max(count - nodes.count(HERE) for nodes in states), missing_max)
            # Three may be overdue at once, and a strike brings back one.
            away_strikes_max = 6 + 3
            for life in zip(*states):
                for presence, streak in itertools.groupby(life):
                    if presence is AWAY:
                        self.assertLessEqual(len(list(streak)), away_strikes_max)

    def test_nodes_that_come_leave_or_are_paused_are_spared(self):
        three, four, eight = (ChaosPlan(3, count) for count in (3, 4, 8))
        for _ in range(STRIKES):
            self.assertIn(eight.next([COMING] + [HERE] * 6 + [COMING], range(7)).fault, PAUSES)
            self.assertIn(three.next([HERE, COMING, HERE], paused={1}).fault, PAUSES)
            self.assertEqual(four.next([HERE, LEAVING, HERE, HERE], paused={0, 3}).node, 2)

    def test_a_state_does_not_change_later_strikes(self):
        plan, other, nodes = ChaosPlan(5, 8), ChaosPlan(5, 8), [HERE] * 8
        plan.next(nodes)
        self.assertIsNone(other.next(nodes, paused=range(8)))
        self.assertEqual(plan.next(nodes), other.next(nodes))
