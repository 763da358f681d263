"""Tests that replicas share Adam's second moments if their data differs, and only then."""

import types

import numpy
import torch
from meshes import MeshTest
from torch.distributed.optim import ZeroRedundancyOptimizer

from weightmesh._model.optimizers.directions import adam_state
from weightmesh._model.optimizers.moments import Moments

PLAIN = {"local_steps": "auto", "start_step": 0, "outer_rate": 1, "outer_momentum": 0}
# DDP divides the mean of the gradients 1 and -0.1 by the root of their mean square.
SHARED_SPEED = 0.45 / 0.505**0.5


def layers(count):
    return [torch.nn.Linear(24, 16) for _ in range(count)]


class Runs(MeshTest):
    def run_with(self, gradient, beta1=0.9, **options):
        """For each replica: its speed in the last 100 steps, and whether it shares moments."""

        def work(mesh, module):
            optimizer = torch.optim.Adam([module.weight], 1e-3, (beta1, 0.999))
            rng = torch.Generator().manual_seed(int(mesh.replica_name[1:]))
            for stop in 100, 200:
                before = module.weight.mean().item()
                for _ in mesh.until(stop, total=200):
                    module.weight.grad = gradient(mesh.replica_name, rng)
                    optimizer.step()
                    self.clock.seconds += 1000
                    mesh.step()
                self.assertTrue(mesh.consensus())
            moments = mesh._weights.moments
            return (before - module.weight.mean().item()) / 0.1, moments and moments.is_sharing

        return self.train(layers(2), work, run_id=str(options), **options, **PLAIN)

    def test_a_large_gradient_outweighs_a_small_one_as_under_ddp(self):
        def gradient(name, _):
            return torch.full((16, 24), {"r0": 1.0, "r1": -0.1}[name])

        for options in {}, {"share_moments": True}:
            self.assertAlmostEqual(
                self.run_with(gradient, **options)[0][0], SHARED_SPEED, delta=0.1
            )
        self.assertAlmostEqual(self.run_with(gradient, share_moments=False)[0][0], 0, delta=0.1)

    def test_replicas_with_the_same_kind_of_data_keep_their_own_moments(self):
        found = self.run_with(lambda _, rng: torch.randn(16, 24, generator=rng))
        self.assertEqual([is_sharing for _, is_sharing in found], [False, False])

    def test_two_replicas_that_pull_apart_with_gradients_of_one_size_share(self):
        def gradient(name, rng):
            return torch.randn(16, 24, generator=rng) + {"r0": 1, "r1": -1}[name]

        self.assertEqual([is_sharing for _, is_sharing in self.run_with(gradient)], [True, True])

    def test_the_noise_that_a_low_beta1_leaves_is_no_difference(self):
        found = self.run_with(lambda _, rng: torch.randn(16, 24, generator=rng), beta1=0.5)
        self.assertEqual([is_sharing for _, is_sharing in found], [False, False])

    def test_the_option_is_never_ignored_in_silence(self):
        for model, steps in ({"w": numpy.ones(4, "f")}, "auto"), (layers(1), 30):
            with self.assertRaisesRegex(ValueError, "share_moments needs"):
                self.mesh(model, "r", local_steps=steps, share_moments=True)


class ResumedZero(MeshTest):
    """After a load, ZeRO's own state has None for other ranks' shards, and copies for this one."""

    def test_the_moments_are_those_of_the_optimizer_that_steps(self):
        own, foreign = torch.zeros(3), torch.zeros(2)
        inner, outer = torch.optim.Adam([own]), object.__new__(ZeroRedundancyOptimizer)
        inner.state[own]["exp_avg_sq"] = torch.ones(3)
        outer.state = {own: {"exp_avg_sq": torch.zeros(3)}, foreign: None}
        outer.param_groups = inner.param_groups
        for order in [inner, outer], [outer, inner]:
            optimizers = types.SimpleNamespace(alive=order.copy)
            self.assertIs(adam_state(optimizers, own).entries, inner.state[own])
            self.assertIsNone(adam_state(optimizers, foreign))


def share(*states):
    """Averages these moments of one parameter once. None stands for an optimizer without them."""
    parameter, replicas = torch.zeros_like(states[0]), []
    for moment in states:
        optimizer = types.SimpleNamespace(state={parameter: {"exp_avg_sq": moment}})
        optimizer.param_groups = [{}]
        optimizers = types.SimpleNamespace(alive=lambda optimizer=optimizer: [optimizer])
        replicas.append(Moments([parameter], (), optimizers, always=True))
    for step in range(8):  # the looks are in the steps 4 and 8
        if step == 4:
            mean = torch.stack([each.means for each in replicas]).mean(0)
            for each in replicas:
                each.means.copy_(mean)
        for each in replicas:
            each.after_step(sync_interval=2, was_replaced=False)


class Arithmetic(MeshTest):
    def test_moments_of_any_shape_and_layout_meet_at_their_mean(self):
        for shape in (), (5,), (5, 3), (5, 3, 2, 2), (5000, 3):
            small = torch.ones(shape)
            if len(shape) == 4:
                small = small.to(memory_format=torch.channels_last)
            large = 3 * small
            share(small, large)
            for moment in small, large:
                torch.testing.assert_close(moment, torch.full(shape, 2.0))

    def test_a_class_that_a_replica_never_sees_gets_the_others_moments(self):
        own, other = torch.zeros(2, 8), torch.zeros(2, 8)
        own[0], other[1] = 4, 6
        share(own, other)
        for moment in own, other:
            torch.testing.assert_close(moment, torch.tensor([[2.0], [3.0]]).expand(2, 8))

    def test_a_replicas_own_large_entries_are_levelled_although_the_means_agree(self):
        own = 1 + 2 * torch.eye(2)
        other = own.flip(0)
        share(own, other)
        for moment in own, other:
            torch.testing.assert_close(moment, torch.full((2, 2), 2.0))

    def test_rows_that_share_a_mean_keep_their_proportions(self):
        pattern = torch.tensor([1.0, 4.0]).repeat(2048)[:, None].expand(-1, 2)
        small, large = pattern.clone(), 3 * pattern
        share(small, large)
        torch.testing.assert_close(large, 2 * pattern)

    def test_replicas_without_moments_can_only_halve_the_others(self):
        own = torch.ones(4, 4)
        share(own, *[None] * 9)
        torch.testing.assert_close(own, torch.full((4, 4), 0.5))

    def test_one_overflowed_entry_does_not_shrink_the_others(self):
        own = torch.ones(4, 4)
        own[0, 0] = torch.inf
        share(own, torch.ones(4, 4))
        self.assertEqual(own.min(), 1)

    def test_an_overflow_stays_on_its_replica(self):
        own, broken = torch.ones(4, 4), torch.full((4, 4), torch.inf)
        share(own, broken)
        self.assertTrue(own.isfinite().all() and own.min() >= 0.25)
