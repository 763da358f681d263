"""Unit tests for the decisions of `weightmesh run --ddp` that need neither PyTorch nor a daemon.

Under --ddp, each machine trains its own weights, and they are averaged when the script evaluates or
saves. The classes here test:
- Keys: the order of collectives and averages, which all machines must share.
- Matching: whether the calls of different ranks are the same collective.
- Votes, Lagging: whether weights may be averaged. A rank's *vote* describes the script's *edit* of
  its weights, and a *swap* (temporary weights, such as an EMA) can be an *obstacle*.
- Patterns: which accesses to the model deserve an average. A *hint* is one that only suggests an
  evaluation or a save, and a time budget limits what averages may cost.
- SlowRanks: which rank is reported as slow or hung.
"""

import itertools
import unittest

import meshes  # noqa: F401
from weightmesh.ddp.base import keys
from weightmesh.ddp.script.access_patterns import AccessPatterns
from weightmesh.ddp.collectives.agent_client import AgentClient
from weightmesh.ddp.base.daemon_client import Op, Reply, Request
from weightmesh.ddp.base.keys import Key
from weightmesh.ddp.base.layout import Layout
from weightmesh.ddp.collectives.matching import Header, find_mismatch
from weightmesh.ddp.agent.stragglers import Stragglers
from weightmesh.ddp.averaging.votes import Edit, Vote, find_obstacle, find_obstacle_of_shards


def obstacle_at(step, *votes):
    """The obstacle to the first average at `step`, for one rank on each machine. Empty: none."""
    return find_obstacle(dict(enumerate(votes)), step, 0, first_rank_beside=lambda rank: rank)


def rewrite(distance, writes=0):
    """An edit of all elements. A vote's `last_move` is the distance of one optimizer update."""
    return Edit(share=1, distance=distance, writes=writes)


class Keys(unittest.TestCase):
    def test_an_average_lies_between_two_collectives_and_its_checksums_precede_all_votes(self):
        first = Key.of_vote(next_collective=4, step=9, attempt=0)
        last = Key.of_vote(next_collective=4, step=2, attempt=keys.ATTEMPTS_MAX - 1)
        before = Key.of_collective(3, keys.PIECES_MAX - 1)
        order = (
            before,
            *map(first.for_tree_level, range(10)),
            first.for_checksums(),
            last.for_checksums(),
            first,
            last,
        )
        order += (Key.of_collective(4),)
        self.assertEqual(sorted({each.sequence for each in order}), [x.sequence for x in order])
        self.assertEqual([each for each in order if each.is_vote], [first, last])
        self.assertEqual((first.attempt, last.attempt), (0, keys.ATTEMPTS_MAX - 1))

    def test_a_machine_awaits_the_result_of_a_vote_that_a_faster_one_already_has(self):
        vote = Key.of_vote(next_collective=4, step=9, attempt=1)
        earlier = Key.of_vote(next_collective=4, step=8, attempt=1)
        others = [earlier, earlier.for_checksums()]
        interrupts = [vote.for_checksums(), vote.for_tree_level(0), *others]
        client, served = AgentClient.__new__(AgentClient), []
        client._on_interrupt = served.append
        replies = [Reply(is_interrupt=True, key=key) for key in interrupts]
        client.send = lambda _: replies.pop(0) if replies else Reply(key=vote)
        self.assertEqual(client.complete(Request(Op.ALL_GATHER, vote)).key, vote)
        self.assertEqual(served, others)


class Lagging(unittest.TestCase):
    def test_a_rank_that_has_yet_to_reach_a_swap_is_not_mixed_with_it(self):
        edit = rewrite(distance=9, writes=4)
        live = Vote(step=44, last_move=0.1)
        swapped = Vote(step=45, edit=edit, last_move=0.1, site=1)
        self.assertIn("rank 1 has swapped", obstacle_at(45, live, swapped))
        lookahead = swapped._replace(last_edit=edit)
        self.assertEqual(obstacle_at(45, live, lookahead), "")


class Matching(unittest.TestCase):
    def test_which_calls_are_one_collective(self):
        # `epoch` is the first collective in five steps, and `loss` comes in every step.
        epoch = Header(
            "all_reduce", "a.py:1", step=5, site=1, is_common_site=True, has_updated=True
        )
        loss = epoch._replace(previous_step=4)
        score = loss._replace(line="a.py:2", site=2)
        new = score._replace(is_common_site=False)
        send = new._replace(call="broadcast")
        for name, first, second, matches in (
            ("sizes of objects", loss, loss._replace(size=9), True),
            ("a skipped update", loss, loss._replace(has_updated=False), True),
            ("another call", loss, loss._replace(call="all_gather"), False),
            ("another step", loss, loss._replace(step=6), False),
            ("uneven epochs", epoch, epoch._replace(step=9), True),
            ("a missed epoch", epoch, epoch._replace(step=10), False),
            ("a branch on the gradient", epoch, epoch._replace(step=6, has_updated=False), False),
            ("Join", loss, loss._replace(step=6, may_be_uneven=True), True),
            ("two known lines", loss, score, False),
            ("a branch for a rank without data", loss, new, True),
            (
                "a skip in the first epoch's last batch",
                loss,
                new._replace(has_updated=False),
                False,
            ),
            ("a branch for the source", send, send._replace(site=3, has_updated=False), True),
            ("barriers", loss._replace(call="barrier"), score._replace(call="barrier"), True),
        ):
            for order in itertools.permutations([first, first, second]):
                error = find_mismatch(dict(enumerate(order)))
                self.assertEqual(not error, matches, name)
                self.assertTrue(matches or (first.line in error and second.line in error), error)

    def test_any_data_may_follow_a_header(self):
        header = Header("gather", "größe\n.py:1", 3, 4, 5, 0.5, True, False, True, False)
        self.assertEqual(Header.decode(header.encode() + b"\0\n\0"), (header, b"\0\n\0"))


class Votes(unittest.TestCase):
    def test_which_weights_may_be_averaged(self):
        # Only a rank that requests the average has a `site`, which identifies its script's line.
        asks = Vote(step=5, last_move=1, site=7)
        waits, ahead = asks._replace(site=None), asks._replace(site=None, step=8)
        swap, lookahead, clamp = rewrite(20), rewrite(2.5), Edit(share=0.2, distance=0.5)
        has_moved = ahead._replace(edit_at_step=rewrite(2), last_edit=lookahead)
        for name, edit, other, may in (
            ("live weights", Edit(), ahead, True),
            ("a clamp that bites on one machine", clamp, waits, True),
            ("a swap on one rank", swap, waits, False),
            ("a swap on one rank, at one line", swap, asks, False),
            ("a swap of nearly the same weights", rewrite(0.1), waits, False),
            ("a swap of one of two models", Edit(share=0.1, distance=5), waits, False),
            ("a swap on the other rank", Edit(), ahead._replace(edit=swap), False),
            ("a swap on all ranks", swap, asks._replace(edit=rewrite(5)), True),
            ("swaps for two lines", swap, asks._replace(edit=swap, site=8), False),
            ("Lookahead", lookahead, has_moved, True),
            ("Lookahead at a later step", Edit(), has_moved._replace(edit=lookahead), True),
            ("Lookahead and a swap", swap, has_moved, False),
            ("Lookahead and a small load", lookahead._replace(writes=4), has_moved, False),
            ("a reset after the save", Edit(), waits._replace(edit_at_step=swap), False),
            ("a reset before the save", swap, waits._replace(edit_at_step=swap), True),
            ("an obstacle", Edit(), waits._replace(obstacle="has moved its model"), False),
        ):
            votes = [Vote.decode(each.encode()) for each in (asks._replace(edit=edit), other)]
            self.assertEqual(not obstacle_at(5, *votes), may, name)

    def test_moving_averages_at_one_line_are_averaged_however_clearly_each_leads_back(self):
        def swapped(backward_share):
            edit = Edit(1, 8, residual_share=1, residual_distance=8, backward_share=backward_share)
            return Vote(step=5, edit=edit, last_move=0.1, site=7)

        self.assertEqual(obstacle_at(5, swapped(0.95), swapped(0.8)), "")
        ends = swapped(0.8)._replace(site=8, is_final=True)
        self.assertEqual(obstacle_at(5, swapped(0.95), ends), "")
        noise = swapped(0)
        self.assertIn("rank 0 has swapped", obstacle_at(5, swapped(0.95), noise))
        lookahead = swapped(0.8)._replace(last_edit=swapped(0.8).edit)
        self.assertIn("rank 0 has swapped", obstacle_at(5, swapped(0.95), lookahead))

    def test_updates_by_hand_may_differ_in_direction_but_a_jump_is_still_a_swap(self):
        forward = Vote(5, rewrite(1), last_move=1, site=1, updates_by_hand=True)
        back = forward._replace(edit=rewrite(1)._replace(backward_share=0.9))
        self.assertEqual(obstacle_at(5, forward, back), "")
        self.assertIn("rank 1 has swapped", obstacle_at(5, forward, back._replace(site=None)))
        self.assertIn(
            "rank 1 has swapped", obstacle_at(5, forward, back._replace(edit=rewrite(20)))
        )

    def test_the_ranks_of_one_machine_must_have_made_the_same_edit(self):
        votes = {k: Vote(5, rewrite(2 + k), last_move=1) for k in range(2)}
        self.assertEqual(find_obstacle(votes, 5, 0, Layout([1, 1]).first_rank_beside), "")
        obstacle = find_obstacle(votes, 5, 0, Layout([2]).first_rank_beside)
        self.assertIn("different weights", obstacle)

    def test_shards_may_differ_in_their_edits_unless_only_some_have_reached_a_swap(self):
        def obstacle(first, second):
            return find_obstacle_of_shards(dict(enumerate([first, second] * 2)), 5, 0, shards=2)

        swapped = Vote(5, rewrite(9), last_move=0.1, site=1)
        self.assertEqual(obstacle(swapped, swapped._replace(edit=rewrite(90), site=None)), "")
        self.assertEqual(obstacle(swapped._replace(edit=Edit()), swapped), "")
        self.assertIn("rank 1 has swapped", obstacle(Vote(5, last_move=0.1), swapped))
        self.assertIn("different lines", obstacle(swapped, swapped._replace(site=2)))


class Patterns(unittest.TestCase):
    def averaged(self, updates, saves=()):
        patterns, found = AccessPatterns(), []
        for update in updates:
            if not patterns.recurs("a.py:1", update):
                found.append(update)
            if update in saves:
                patterns.on_save(update)
        return found

    def test_a_hint_that_recurs_at_any_rhythm_is_free(self):
        # A hint recurs from its third time on, if its gaps are at most 16 updates.
        for updates in range(99), range(0, 999, 16), [1, 2, 5, 6, 9, 15, 40, 41, 44, 44, 70]:
            self.assertEqual(self.averaged(updates), list(updates[:2]))

    def test_other_hints_keep_their_average(self):
        for updates in [17, 34, 51, 68, 69], [5, 5, 5, 5]:
            self.assertEqual(self.averaged(updates), updates)

    def test_only_a_hint_that_always_leads_to_a_save_keeps_its_average(self):
        saves = [5, 10, 15, 20]
        self.assertEqual(self.averaged(saves, saves), saves)
        self.assertEqual(self.averaged(range(30), saves), [0, 1])

    def test_all_ranks_keep_a_gather_for_as_long_as_one_of_them_saves_it(self):
        ranks, averaged = [AccessPatterns(), AccessPatterns()], [[], []]
        for update in range(10, 200, 10):
            for patterns, found in zip(ranks, averaged):
                if not patterns.recurs("a.py:1", update):
                    found.append(update)
            if any(each.expects_save("a.py:1") for each in ranks):
                for each in ranks:
                    each.on_expected_save("a.py:1")
            if update <= 50:
                ranks[0].on_save(update)
        self.assertEqual(averaged, [[10, 20, 30, 40, 50, 60, 70]] * 2)


class SlowRanks(unittest.TestCase):
    def test_only_a_rank_that_is_late_in_every_step_is_named(self):
        for late, evaluates, count in ([2], False, 1), ([1, 2], False, 0), ([2], True, 0):
            lines = []
            stragglers = Stragglers(first_rank=8, log=lines.append)
            for step, rank in zip(range(1, 99), itertools.cycle(late)):
                if evaluates:
                    stragglers.on_average()
                times = {k: step if k == rank else step - 0.6 for k in range(4)}
                stragglers.on_arrivals(times, begins_step=True)
            self.assertEqual(len(lines), count)
            self.assertRegex("".join(lines), r"^$|^rank 10 \(local rank 2\) is slow.* 60 %")

    def test_a_hung_rank_is_named_once_but_an_evaluation_may_take_long(self):
        # The limit is 120 s in training, and otherwise the script's timeout.
        for evaluates, seconds in (False, 150), (True, 1850):
            lines = []
            stragglers = Stragglers(first_rank=8, log=lines.append)
            stragglers.on_arrivals({0: 1, 1: 1}, begins_step=True)
            if evaluates:
                stragglers.on_average()
            for waited in range(0, 3000, 50):
                stragglers.on_wait(missing=1, seconds=waited, timeout=1800)
            wanted = f"this machine has waited {seconds} s for rank 9 (local rank 1)"
            self.assertEqual(lines, [wanted])


if __name__ == "__main__":
    unittest.main()
