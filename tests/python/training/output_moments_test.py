"""Tests that Adam remembers as many tokens for an output layer as it does under DDP."""

import copy
import unittest

import torch
from meshes import MeshTest
from torch import nn

from weightmesh._model.optimizers.output_moments import OutputMoments
from weightmesh._model.tables import find_output_layers

TOKENS, WIDTH = 300, 16
BETAS = 0.9, 0.9


def language_model(is_tied=False):
    model = nn.Sequential(
        nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, TOKENS)
    )
    if is_tied:
        model[2].weight = model[0].weight
    return model


def step_with_noise(model, optimizer):
    for each in model.parameters():
        each.grad = torch.randn_like(each)
    optimizer.step()


def beta2_in_use(model, optimizer):
    """By name. After a step with zero gradients, each second moment has shrunk by just beta2."""
    moments = {k: optimizer.state[x]["exp_avg_sq"] for k, x in model.named_parameters()}
    before = {name: float(each.mean()) for name, each in moments.items()}
    for each in model.parameters():
        each.grad.zero_()
    optimizer.step()
    return {name: round(float(each.mean()) / before[name], 4) for name, each in moments.items()}


class Updates(unittest.TestCase):
    def moments_of(self, model, replicas):
        moments = OutputMoments()
        moments.set_layers(find_output_layers(model))
        moments.set_replicas(replicas)
        self.addCleanup(moments.release)
        return moments

    def test_they_equal_those_of_a_parameter_group_with_a_rising_beta2(self):
        for kind, options in (
            (torch.optim.Adam, {"amsgrad": True}),
            (torch.optim.AdamW, {"foreach": True}),
        ):
            torch.manual_seed(0)
            model = language_model()
            plain = copy.deepcopy(model)
            self.moments_of(model, replicas=4)
            optimizer = kind(model.parameters(), 0.01, BETAS, **options)
            others = [each for each in plain.parameters() if each is not plain[2].weight]
            groups = [{"params": [plain[2].weight]}, {"params": others}]
            expected = kind(groups, 0.01, BETAS, **options)
            for step in range(1, 101):
                expected.param_groups[0]["betas"] = (
                    0.9,
                    min(max(1 - 1 / step, 0.9), 0.9**0.25),
                )
                for ours, theirs in zip(model.parameters(), plain.parameters()):
                    ours.grad = theirs.grad = torch.randn_like(ours)
                optimizer.step()
                expected.step()
            torch.testing.assert_close(model.state_dict(), plain.state_dict(), rtol=0, atol=0)
            self.assertEqual([each["betas"] for each in optimizer.param_groups], [BETAS])

    def test_a_state_that_is_loaded_or_new_counts_its_own_steps(self):
        model = language_model(is_tied=True)
        self.moments_of(model, replicas=4)
        optimizer = torch.optim.Adam(model.parameters(), 0.01, BETAS)
        saved = {}
        for step in range(1, 101):
            step_with_noise(model, optimizer)
            saved[step] = copy.deepcopy(optimizer.state_dict())
        for step, beta2 in (5, 0.9), (19, 0.95), (100, 0.974):
            optimizer.load_state_dict(saved[step])
            step_with_noise(model, torch.optim.SGD(model.parameters(), 0))
            self.assertEqual(beta2_in_use(model, optimizer)["0.weight"], beta2)

    def test_a_second_moment_in_bfloat16_still_follows_shrinking_gradients(self):
        torch.manual_seed(0)
        model = language_model().bfloat16()
        self.moments_of(model, replicas=64)
        weight = model[2].weight
        optimizer = torch.optim.Adam([weight], 0, BETAS)
        for size in [1] * 600 + [0.1] * 1000:
            weight.grad = size * torch.randn_like(weight)
            optimizer.step()
        remembered = optimizer.state[weight]["exp_avg_sq"].float().mean().sqrt()
        self.assertAlmostEqual(float(remembered), 0.1, delta=0.01)

    def test_embeddings_without_an_output_layer_are_left_alone(self):
        recommender = nn.Sequential(nn.Embedding(TOKENS, WIDTH), nn.Linear(WIDTH, 1))
        self.assertEqual(find_output_layers(recommender), [])


class Runs(MeshTest):
    def test_only_an_output_layer_in_pretraining_changes_and_only_while_the_mesh_lasts(
        self,
    ):
        def work(mesh, model):
            optimizer = torch.optim.AdamW(model.parameters(), 1e-4, BETAS)
            while mesh.steps < 50 or mesh._replica.look().updates < 5:
                step_with_noise(model, optimizer)
                self.clock.seconds += 1000
                mesh.step()
            during = beta2_in_use(model, optimizer)
            mesh.consensus()
            mesh.leave()
            return during, beta2_in_use(model, optimizer)

        usual = dict.fromkeys(dict(language_model().named_parameters()), 0.9)
        for regime, beta2 in (None, round(0.9**0.5, 4)), ("adaptive", 0.9):
            models = list(map(copy.deepcopy, [language_model()] * 2))
            found = self.train(models, work, run_id=str(regime), local_steps="auto", regime=regime)
            self.assertEqual(found, [({**usual, "2.weight": beta2}, usual)] * 2)


if __name__ == "__main__":
    unittest.main()
