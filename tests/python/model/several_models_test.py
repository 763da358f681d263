"""Tests one Mesh with several modules that each have their own optimizer, as in a GAN.

The modules can be given as a list or a dict, and must be averaged (*mixed*) and saved as one model.
A script should call mesh.step() once for all optimizers. If it does so after each, it must still
work, and get one warning. The replicas are threads of the test, attached to a real daemon.
"""

import unittest

import torch

from ranks.groups import GroupsTest
from model.outside_test import WarningTest, learn


def network(dtype=torch.float32):
    return torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)).to(dtype)


def train_gan(mesh, models):
    """Trains a generator and a discriminator, and returns their averaged weights.

    A mesh.step() falls between the generator's forward and backward pass, which must survive that.
    """
    generator, discriminator = models
    generator_sgd, discriminator_sgd = (torch.optim.SGD(each.parameters(), 0.01) for each in models)
    for _ in range(6):
        made = generator(torch.randn(4, 2).to(generator[0].weight.dtype))
        discriminator(made.detach()).sum().backward()
        discriminator_sgd.step()
        mesh.step()
        discriminator(made).sum().backward()
        generator_sgd.step()
        mesh.step()
    mesh.consensus()
    return [value.tolist() for each in models for value in each.parameters()]


class Containers(WarningTest):
    def test_modules_and_bare_tensors_are_mixed_and_saved_as_in_a_module_dict(self):
        def models(value):
            temperature = torch.tensor(value, requires_grad=True)
            return {"actor": network(), "critics": [network(), network()], "t": temperature}

        path, both, resumed = self.new_folder() / "last.pt", [models(0.0), models(2.0)], models(9.0)
        self.train(both, lambda mesh, _: mesh.save(path), init="own")
        self.mesh(resumed, "r", run_id="again", resume=path).leave()
        for each in (*both, resumed):
            self.assertEqual(each["t"].item(), 1)
            self.assertTrue(each["critics"][1][0].weight.equal(both[0]["critics"][1][0].weight))
        saved = torch.load(path)["model"]
        del saved["t"]
        critics = torch.nn.ModuleList([network(), network()])
        torch.nn.ModuleDict({"actor": network(), "critics": critics}).load_state_dict(saved)

    def test_other_parts_are_named(self):
        sgd = torch.optim.SGD(network().parameters(), 1)
        for model, name in ([network(), sgd], "1 is a SGD"), (network().state_dict(), "0.weight"):
            with self.subTest(name), self.assertRaisesRegex(TypeError, f"part {name}.*modules"):
                self.mesh(model, "r")

    def test_a_second_mesh_names_the_list(self):
        with self.mesh(network(), "r"), self.assertRaisesRegex(RuntimeError, "a list or a dict"):
            self.mesh(torch.nn.Linear(3, 3), "r")


class Turns(WarningTest):
    def test_a_step_after_each_optimizer_works_and_is_told_once(self):
        local = {"local_steps": 3, "local_steps_from": 0}
        cases = [{}, local, {**local, "fragments": 2}]
        for k, options in enumerate(cases * 2):
            dtype = torch.float32 if k < len(cases) else torch.bfloat16
            models = [[network(dtype), network(dtype)] for _ in range(2)]
            with self.subTest(k), self.assertLogs("weightmesh") as logged:
                first, second = self.train(models, train_gan, run_id=f"run{k}", **options)
                self.assertEqual(first, second)
                self.assertEqual(sum("after the last optimizer" in x for x in logged.output), 2)

    def test_one_step_for_all_is_not_told_even_if_one_optimizer_often_rests(self):
        def train():
            learn(of_critic)
            if next(turns) % 2:
                learn(of_actor)

        models, turns = [network(), network()], iter(range(99))
        of_actor, of_critic = (torch.optim.SGD(each.parameters(), 0.01) for each in models)
        self.assertEqual(self.warnings_in_steps(models, train), [])


class InGroups(GroupsTest):
    def test_each_module_may_have_its_wrapper(self):
        def work(group, rank):
            models = [network(), network()]
            given = list(map(torch.nn.parallel.DistributedDataParallel, models))
            world = torch.distributed.group.WORLD
            with self.mesh(given, f"r{group}", replicas_min=2, group=world) as mesh:
                return train_gan(mesh, models)

        (first, *others), second = self.run_groups(work, groups=2)
        self.assertEqual(others + second, [first] * 3)


if __name__ == "__main__":
    unittest.main()
