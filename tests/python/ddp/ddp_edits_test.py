"""Tests how `--ddp` tells temporary weights from lasting edits before it averages the ranks.

An *edit* is a script's own change to the weights, such as a decay or a clamp that all ranks apply.
A *swap* puts other weights, such as a moving average, into the model for a moment. Each rank
describes its edit in a *vote*. A swap on only some ranks must be found as an *obstacle* to the
average, however small it is. The ranks are simulated, without a daemon.
"""

import itertools
import types
import unittest

import meshes  # noqa: F401
import torch

from weightmesh.ddp.averaging.votes import Edit, Vote, find_obstacle
from weightmesh.ddp.averaging.weight_watch import WeightWatch


def new_watch(parameters, passes):
    return WeightWatch(parameters, passes, has_optimizer=True, on_large_edit=lambda _: None)


class Trainer:
    """One rank's weights under random updates and syncs, with the edits named in `habits`."""

    def __init__(self, habits, steps, noise=0, decay=0.7):
        self.weights = 0.1 * torch.randn(8, 32)
        self.slow, self.ema = self.weights.clone(), self.weights.clone()
        self.passes = types.SimpleNamespace(step=0, awaits_update=False)
        self.watch = new_watch(list(self.weights.data), self.passes)
        for step in range(1, steps + 1):
            if "averages" in habits:
                self.watch.before_average(self.watch.sample())
                self.watch.after_average(step - 1)
            self.watch.on_sync_point(self.watch.sample())
            self.weights += 1e-3 * torch.randn(8, 32)
            self.watch.after_sync()
            self.weights += 1e-3 * torch.randn(8, 32)
            if "outlier" in habits and step == 15:
                self.weights[0, 0] += 1
            self.passes.step = step
            self.watch.after_update()
            if "decay" in habits:
                self.weights *= 0.995
            if "Lookahead" in habits and step % 5 == 0:
                self.weights.copy_(self.slow.lerp_(self.weights, 0.5))
            if noise:
                self.weights += noise * torch.randn(8, 32)
            if "clamp" in habits:
                self.weights.clamp_(-0.15, 0.15)
            self.ema.lerp_(self.weights, 1 - decay)

    def reset_within_a_step(self, syncs_after_backward=False):
        """Makes one more step, whose update begins from new weights and is followed by a clamp."""
        self.watch.on_sync_point(self.watch.sample())
        self.watch.after_sync()
        self.passes.step += 1
        self.passes.awaits_update = True
        if syncs_after_backward:
            self.watch.after_sync()
        self.weights.copy_(0.1 * torch.randn(8, 32))
        self.watch.before_update()
        self.weights += 1e-3 * torch.randn(8, 32)
        self.watch.after_update()
        self.passes.awaits_update = False
        self.weights[0, 0] *= 0.99
        self.watch.check_last_update()

    def vote(self, step):
        watch = self.watch
        return Vote(
            self.passes.step,
            edit=watch.edit(watch.sample()),
            edit_at_step=watch.lasting.at_step(step),
            last_edit=watch.lasting.usual,
            last_move=watch.lasting.update_distance(),
        )


def obstacle(trainers, step):
    votes = {k: each.vote(step) for k, each in enumerate(trainers)}
    return find_obstacle(votes, step, attempt=0, first_rank_beside=lambda rank: rank)


class Edits(unittest.TestCase):
    def setUp(self):
        torch.manual_seed(0)

    def test_only_the_swap_is_an_obstacle(self):
        habits = "Lookahead", "decay", "Lookahead, clamp", "Lookahead, decay"
        for case in itertools.product(habits, (5, 18, 20), (0, 2, 5), (0, 1)):
            habit, step, lead, rank = case
            with self.subTest(case):
                trainers = Trainer(habit, step), Trainer(habit, step + lead)
                self.assertEqual(obstacle(trainers, step), "")
                trainers[rank].weights.copy_(trainers[rank].ema)
                self.assertIn("has swapped", obstacle(trainers, step))

    def test_after_skipped_updates_a_clamp_is_no_jump_but_a_reset_is(self):
        trainer = Trainer("", steps=5)
        watch, weights = trainer.watch, trainer.weights
        for _ in range(3):
            watch.on_sync_point(watch.sample())
            watch.after_update()
        weights.clamp_(max=weights.max() - 0.01)
        self.assertFalse(watch.on_sync_point(watch.sample()))
        weights.normal_(std=0.1)
        self.assertTrue(watch.on_sync_point(watch.sample()))

    def test_weights_are_ready_for_their_update_only_once_the_noise_is_gone(self):
        trainer = Trainer("clamp", steps=5)
        watch, weights = trainer.watch, trainer.weights
        trainer.passes.has_open_graph = lambda: False
        watch.restores_before_updates = True
        clean = weights.clone()
        weights[0, 0] += 1e-3  # as small as a clamp
        watch.on_deferred_step(watch.sample())
        self.assertFalse(watch.is_ready_for_update(watch.sample()))
        weights.copy_(clean)
        self.assertTrue(watch.is_ready_for_update(watch.sample()))
        trainer.passes.has_open_graph = lambda: True
        self.assertFalse(watch.is_ready_for_update(watch.sample()))
        trainer.passes.has_open_graph = lambda: False
        weights += 0.05 * torch.randn(8, 32)  # another perturbation, as by SAM
        self.assertFalse(watch.is_ready_for_update(watch.sample()))

    def reported_as_replaced(self, *moves):
        """Updates each tensor by 1, and then edits it by its move. Returns the reported indices."""
        parameters, reported = [torch.zeros(8) for _ in moves], []
        passes = types.SimpleNamespace(step=1, awaits_update=False)
        watch = WeightWatch(parameters, passes, has_optimizer=True, on_large_edit=reported.extend)
        for each in parameters:
            each += 1
        watch.after_update()
        for each, move in zip(parameters, moves):
            each += move
        watch.on_sync_point(watch.sample())
        return [k for k, each in enumerate(parameters) if any(each is x for x in reported)]

    def test_a_reset_replaces_also_the_tensors_that_it_moves_little(self):
        self.assertEqual(self.reported_as_replaced(100, 5, 0), [0, 1])

    def test_a_moderate_edit_replaces_only_the_tensors_that_it_moves_far(self):
        self.assertEqual(self.reported_as_replaced(10, 3, 3), [0])

    def test_lasting_noise_hides_no_swap(self):
        habits = "", "decay", "clamp", "Lookahead"
        for case in itertools.product(habits, (3e-4, 1e-3, 4e-3), (0.7, 0.99)):
            habit, noise, decay = case
            trainers = [Trainer(habit, steps, noise, decay) for steps in (20, 22)]
            for trainer in trainers:
                with self.subTest((*case, trainer.passes.step)):
                    self.assertEqual(obstacle(trainers, 20), "")
                    self.assertFalse(trainer.vote(20).may_be_swapped)
                    live = trainer.weights.clone()
                    trainer.weights.copy_(trainer.ema)
                    found, vote = obstacle(trainers, 20), trainer.vote(20)
                    trainer.weights.copy_(live)
                    self.assertIn("has swapped", found)
                    self.assertTrue(vote.may_be_swapped)

    def test_a_pull_that_another_rank_has_skipped_is_no_obstacle_unless_it_is_the_first(self):
        for habit in "Lookahead", "Lookahead, clamp":
            trainers = Trainer(habit, 20), Trainer("", 20)
            self.assertEqual(obstacle(trainers, 20), "")
            trainers[0].weights.copy_(trainers[0].ema)
            self.assertIn("rank 0 has swapped", obstacle(trainers, 20))
            # It could be a temporary interpolation with the initial weights.
            self.assertIn("rank 0 has swapped", obstacle((Trainer(habit, 5), Trainer("", 5)), 5))

    def test_one_far_swap_on_all_ranks_is_common_although_it_leads_back_on_only_some(self):
        def obstacle_at(*distances):
            edits = [Edit(0.9, x, 7, 0.9, x, back) for x, back in zip(distances, (0.51, 0.28))]
            votes = {k: Vote(16, x, last_move=0.02, site=1) for k, x in enumerate(edits)}
            return find_obstacle(votes, 16, 0, lambda rank: rank)

        self.assertEqual(obstacle_at(7.38, 7.39), "")
        # Rank 1 may have reset its weights instead, or have made an ordinary edit.
        self.assertIn("rank 0 has swapped", obstacle_at(7.38, 5))
        self.assertIn("rank 0 has swapped", obstacle_at(0.05, 0.05))

    def test_it_is_also_common_if_a_rank_has_too_few_elements_to_tell_its_direction(self):
        def obstacle_beside(elements):
            trainer = Trainer("", 5)
            trainer.weights *= 0.99
            trainer.weights.view(-1)[:elements] += torch.randn(elements)
            edit = trainer.watch.edit(trainer.watch.sample())._replace(backward_share=0)
            edits = edit._replace(backward_share=0.32, has_direction=True), edit
            votes = {k: Vote(5, x, last_move=0.02, site=1) for k, x in enumerate(edits)}
            return find_obstacle(votes, 5, 0, lambda rank: rank)

        self.assertEqual(obstacle_beside(20), "")
        self.assertIn("rank 0 has swapped", obstacle_beside(200))  # rank 1 has added noise

    def test_a_first_pull_is_known_once_another_rank_has_kept_its_own(self):
        trainers = Trainer("Lookahead", 5), Trainer("Lookahead", 5)
        trainers[1].watch.before_average(trainers[1].watch.sample())
        trainers[1].watch.after_average(5)
        self.assertEqual(obstacle(trainers, 5), "")

    def test_pulls_that_are_always_followed_by_an_average_become_usual(self):
        trainers = [Trainer("Lookahead, averages", steps) for steps in (19, 20)]
        self.assertEqual(obstacle(trainers, 19), "")

    def test_the_slow_weights_of_lookahead_are_a_swap_too(self):
        trainers = Trainer("Lookahead", 20), Trainer("Lookahead", 22)
        trainers[1].weights.copy_(trainers[1].slow)
        self.assertIn("rank 1 has swapped", obstacle(trainers, 20))

    def test_a_swap_on_all_ranks_stays_out_of_the_global_model(self):
        for habit, step in ("Lookahead", 5), ("Lookahead", 20), ("Lookahead, outlier", 20):
            with self.subTest((habit, step)):
                trainer = Trainer(habit, step)
                self.assertFalse(trainer.vote(step).may_be_swapped)
                trainer.weights.copy_(trainer.ema)
                self.assertTrue(trainer.vote(step).may_be_swapped)

    def test_a_reset_before_the_update_is_a_jump_of_that_step(self):
        for habit in "", "clamp", "Lookahead":
            with self.subTest(habit):
                trainer = Trainer(habit, 20)
                trainer.reset_within_a_step()
                watch = trainer.watch
                self.assertEqual(watch.jump_step, 21)
                self.assertTrue(watch.on_sync_point(watch.sample()))
                self.assertFalse(watch.on_sync_point(watch.sample()))

    def test_a_reset_that_all_ranks_have_made_is_no_obstacle(self):
        trainers = Trainer("", 20), Trainer("", 20)
        for trainer in trainers:
            trainer.reset_within_a_step(syncs_after_backward=True)
        self.assertEqual(obstacle(trainers, 21), "")

    def test_a_swap_in_the_last_digit_of_bfloat16_is_no_decay(self):
        weights = torch.randn(8, 32).bfloat16()
        watch = new_watch(list(weights), types.SimpleNamespace(step=0))
        weights.view(torch.int16).add_(torch.randint(-1, 2, weights.shape))
        self.assertTrue(watch.edit(watch.sample()).may_be_swap(watch.lasting.usual, last_move=1))


if __name__ == "__main__":
    unittest.main()
