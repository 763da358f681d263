"""Tests shadow weights: copies of the parameters in `state`, such as an EMA.

They must be recognized by their values, and a global average must make them equal on all replicas.

Finding tests the recognition alone. Syncing runs replicas on threads with a real daemon. A moving
average is then copied from the replica that has taken the most steps, while an optimizer's own copy
of the weights is averaged.
"""

import copy
import unittest

import torch

from meshes import MeshTest, in_threads

from weightmesh._model.optimizers.shadows import Shadows


def network():
    model = torch.nn.Sequential(torch.nn.Linear(32, 32), torch.nn.BatchNorm1d(32))
    model[0].weight.data = torch.linspace(-30, 30, 1024).sin().view(32, 32)
    return model


class Holder:
    """Its state_dict returns copies."""

    def __init__(self, value):
        self.value = value

    def state_dict(self):
        return {"value": copy.deepcopy(self.value)}

    def load_state_dict(self, state):
        self.value = state["value"]


def optimizer_with(model, **makers):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    for each in model.parameters():
        optimizer.state[each] = {name: make(each.detach()) for name, make in makers.items()}
    return optimizer


class Finding(unittest.TestCase):
    def setUp(self):
        torch.manual_seed(1)
        self.model = network()

    def found(self, part):
        return Shadows({"part": part}, self.model)

    def test_moments_other_models_and_the_model_itself_are_no_copies(self):
        optimizers = [
            torch.optim.Adam(self.model.parameters()),
            torch.optim.SGD(self.model.parameters(), 0.01, momentum=0.9),
            torch.optim.Adagrad(self.model.parameters()),
        ]
        self.model(torch.randn(8, 32)).sin().sum().backward()
        for optimizer in optimizers:
            optimizer.step()
        for part in (*optimizers, torch.nn.Linear(32, 32), self.model):
            self.assertEqual(self.found(part), {})

    def test_first_moments_that_are_larger_than_the_weights_are_no_copies(self):
        for name in "exp_avg", "momentum_buffer":
            optimizer = optimizer_with(self.model, **{name: lambda x: 100 * torch.randn_like(x)})
            self.assertEqual(self.found(optimizer), {})

    def test_an_optimizer_shows_only_its_copy(self):
        noisy = lambda value: value + 0.5 * torch.randn_like(value)  # noqa: E731
        found = self.found(optimizer_with(self.model, a=noisy, b=lambda x: torch.randn_like(x) / 2))
        self.assertEqual([(k[-4:], x.is_trained) for k, x in found.items()], [("'a')", True)] * 4)

    def test_so_it_does_if_that_has_strayed_far(self):
        far, squares = (lambda x: x + 9 * torch.randn_like(x)), (lambda x: 99 * torch.rand_like(x))
        found = self.found(optimizer_with(self.model, a=far, b=squares))
        self.assertEqual([name[-4:] for name in found], ["'a')"] * 4)

    def test_an_optimizer_is_searched_once_also_if_it_is_not_in_the_state(self):
        optimizer = optimizer_with(self.model, z=torch.clone)
        for parts in {}, {"optimizer": optimizer}:
            self.assertEqual(len(Shadows(parts, self.model, [optimizer])), 4)

    def test_an_average_comes_with_its_statistics_and_its_count(self):
        average = torch.optim.swa_utils.AveragedModel(self.model)
        self.assertEqual(len(self.found(average)), len(average.state_dict()))


class Syncing(MeshTest):
    def ends(self, make_state, count=3):
        """Replica 1 takes the most steps, and the others are slow. Returns each one's `state`."""

        def work(k):
            model = network()
            state = make_state(k, model)
            options = {"local_steps": "auto", "start_step": 0, "replicas_min": count}
            with self.mesh(model, f"r{k}", state=state, **options) as mesh:
                for _ in mesh.until(40):
                    self.clock.seconds += 1 if k == 1 else 4
                    mesh.step()
                self.assertTrue(mesh.consensus())
            return state

        with self.assertLogs("weightmesh") as logs:
            states = in_threads(work, *range(count))
        self.assertEqual([x for x in logs.output if "weights of its own" in x or "copy" in x], [])
        return states

    def test_averages_become_those_of_the_replica_with_the_most_steps(self):
        def make_state(k, model):
            average = torch.optim.swa_utils.AveragedModel(model)
            average.module[0].weight.data += k / 10
            average.n_averaged += k
            tensors = [each.detach() + k / 10 for each in model.parameters()]
            return {"swa": average, "list": Holder(tensors), "own": Holder(torch.tensor([k]))}

        wanted = network()[0].weight + 0.1
        for k, state in enumerate(self.ends(make_state)):
            self.assertTrue(state["swa"].module[0].weight.equal(wanted))
            self.assertTrue(state["list"].value[0].equal(wanted))
            self.assertEqual((state["swa"].n_averaged, state["own"].value), (1, k))

    def test_an_optimizers_copy_becomes_the_mean_and_a_common_one_stays_exact(self):
        def make_state(k, model):
            makers = {"z": lambda x: x * (1 + k * k / 10), "first": lambda x: x * 0.9}
            return {"optimizer": optimizer_with(model, **makers, m=lambda x: 0 * x + k / 99)}

        weight = network()[0].weight.detach()
        found = [next(iter(x["optimizer"].state.values())) for x in self.ends(make_state)]
        for k, each in enumerate(found):
            torch.testing.assert_close(each["z"], weight * (1 + 5 / 30), atol=2e-3, rtol=0)
            self.assertTrue(each["z"].equal(found[0]["z"]) and each["first"].equal(weight * 0.9))
            self.assertTrue(each["m"].equal(0 * weight + k / 99))

    def test_a_replica_without_such_state_takes_part(self):
        def make_state(k, model):
            scaled = optimizer_with(model, z=lambda x: x * (1 + k / 10))
            return {} if k == 1 else {"optimizer": scaled}

        first, _, last = self.ends(make_state)
        for state in first, last:
            z = next(iter(state["optimizer"].state.values()))["z"]
            torch.testing.assert_close(z, network()[0].weight.detach() * 1.1, atol=2e-3, rtol=0)


if __name__ == "__main__":
    unittest.main()
