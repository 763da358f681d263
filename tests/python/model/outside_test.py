"""Tests the warnings about tensors that training changes but Mesh does not sync.

Each must be reported once, and nothing else may be reported.

Such tensors silently drift apart between replicas. They can be in the model, like a buffer that
changes, or beside it, like another module of the same optimizer. "Named" in a test's name means
that a warning names the tensor. *Mixed* tensors are those that Mesh averages.
"""

import logging
import os
import unittest
from unittest import mock

import torch

from meshes import MeshTest

torch.set_num_threads(1)


class Model(torch.nn.Sequential):
    def __init__(self):
        super().__init__(torch.nn.Linear(2, 2), torch.nn.BatchNorm1d(2))
        self.teacher = torch.nn.Parameter(torch.zeros(3), requires_grad=False)
        self.register_buffer("codes", torch.arange(100_000.0))
        self.register_buffer("counts", torch.zeros(3, dtype=torch.long))
        self.register_buffer("used", torch.zeros(3, dtype=torch.bool))
        self.register_buffer("mask", torch.tensor([float("nan"), -float("inf")]))
        self.register_buffer("later", None)
        self.register_buffer("cache", torch.zeros(1), persistent=False)
        self.note = 0

    def get_extra_state(self):
        return {"note": self.note}

    def set_extra_state(self, state):
        self.note = state["note"]


def learn(optimizer):
    for group in optimizer.param_groups:
        for value in group["params"]:
            value.grad = torch.ones_like(value)
    optimizer.step()


class WarningTest(MeshTest):
    def warnings_of(self, act):
        """Calls act(), and returns the warnings that weightmesh has logged meanwhile."""
        log = mock.Mock(level=logging.WARNING)
        with mock.patch.object(logging.getLogger("weightmesh"), "handlers", [log]):
            act()
        return [call.args[0].getMessage() for call in log.handle.call_args_list]

    def warnings_in_steps(self, model, act, **options):
        def train():
            with self.mesh(model, "r", run_id=self.new_folder().name, **options) as mesh:
                for _ in range(9):
                    act()
                    mesh.step()
                mesh.consensus()

        return self.warnings_of(train)


class InTheModel(WarningTest):
    def test_each_kind_of_change_is_named_once(self):
        changes = [
            ("codes", lambda m: m.codes.data[77_777].add_(1)),
            ("codes", lambda m: m.codes.numpy().__imul__(-2)),
            ("codes", lambda m: setattr(m.codes, "data", m.codes.roll(1))),
            ("codes", lambda m: setattr(m, "codes", m.codes[1:])),
            ("counts", lambda m: m.counts.add_(1)),
            ("used", lambda m: m.used.fill_(True)),
            ("later", lambda m: setattr(m, "later", torch.ones(1))),
            ("new", lambda m: m.register_buffer("new", torch.ones(1))),
            ("teacher", lambda m: m.teacher.data.add_(1)),
            ("_extra_state", lambda m: setattr(m, "note", m.note + 1)),
        ]
        for k, (name, change) in enumerate(changes):
            with self.subTest(k):
                model = Model()
                (told,) = self.warnings_in_steps(model, lambda m=model, c=change: c(m))
                self.assertRegex(told, f"changes {name}, which is not mixed.*`local`")

    def test_a_consensus_names_a_late_change_before_it_overwrites_it(self):
        model = Model()
        with self.mesh(model, "r") as mesh:
            for _ in range(5):
                mesh.step()
            model.counts += 1
            self.assertIn("counts", *self.warnings_of(mesh.consensus))

    def test_what_is_mixed_local_constant_or_no_state_is_not_named(self):
        def change():
            model(torch.randn(4, 2))
            model.codes = model.codes.clone()
            for value in model.cache, model.counts, model.teacher.data:
                value += 1

        model = Model()
        self.assertEqual(self.warnings_in_steps(model, change, local=["counts"], frozen=True), [])

    def test_nor_is_what_the_mesh_has_replaced(self):
        def work(mesh, model):
            return mesh.step(), mesh.consensus()

        models = [Model(), Model()]
        models[1].counts += 1
        told = self.warnings_of(lambda: self.train(models, work, init="own"))
        self.assertEqual((told, models[1].counts.tolist()), ([], [0] * 3))


class BesideTheModel(WarningTest):
    def setUp(self):
        super().setUp()
        self.actor, self.critic = torch.nn.Linear(2, 2), torch.nn.Linear(3, 1)

    def test_another_module_of_the_same_optimizer(self):
        sgd = torch.optim.SGD([*self.actor.parameters(), *self.critic.parameters()], 0.1)
        (told,) = self.warnings_in_steps(self.actor, lambda: learn(sgd))
        self.assertRegex(told, r"in no Mesh \(2, the first of shape \(1, 3\)\).*list or a dict")

    def test_a_bare_tensor_with_an_optimizer_of_its_own(self):
        temperature = torch.zeros((), requires_grad=True)
        sgd = torch.optim.SGD([temperature], 0.1)
        self.assertIn("in no Mesh", *self.warnings_in_steps(self.actor, lambda: learn(sgd)))
        self.assertEqual(self.warnings_in_steps([self.actor, temperature], lambda: learn(sgd)), [])

    def test_the_search_for_optimizers_does_not_disturb_other_threads(self):
        def build_a_tuple():
            try:
                tuple(os.sched_yield() for _ in range(3))
            except SystemError as error:
                errors.append(error)

        errors = []
        sgd = torch.optim.SGD(self.actor.parameters(), 0.1)
        with self.meanwhile(build_a_tuple):
            self.warnings_in_steps(self.actor, lambda: learn(sgd))
        self.assertEqual(errors, [])

    def test_an_optimizer_that_rests_or_serves_another_mesh_is_not_named(self):
        sgd = torch.optim.SGD(self.critic.parameters(), 0.1)
        self.assertEqual(self.warnings_in_steps(self.actor, lambda: None), [])
        with self.mesh(self.critic, "r"):
            self.assertEqual(self.warnings_in_steps(self.actor, lambda: learn(sgd)), [])


if __name__ == "__main__":
    unittest.main()
