"""Tests that all replicas have an equal state_dict and `state` whenever they should.

That is after a start, a join, a global average and a resume.

That includes what is not averaged: frozen parameters, integer buffers, extra state, optimizers and
schedulers. MeshTest starts a real daemon, and its `train` runs work(mesh, model) on one thread per
replica. A *consensus* is the global average.
"""

import unittest

import torch

from meshes import MeshTest, move_step

from weightmesh._state.parts import State

torch.set_num_threads(1)


class Model(torch.nn.Module):
    """A model with every kind of state_dict entry, whose values depend on `seed`."""

    def __init__(self, seed):
        super().__init__()
        numbers = torch.Generator().manual_seed(seed)
        self.trained = torch.nn.Parameter(torch.randn(300, 100, generator=numbers))
        self.frozen = torch.nn.Parameter(torch.randn(9, generator=numbers).bfloat16(), False)
        self.register_buffer("order", torch.randperm(50, generator=numbers))
        self.register_buffer("mask", torch.rand(3, 3, generator=numbers).triu().log())
        self.register_buffer("grown", torch.ones(seed))
        self.register_buffer("cache", torch.tensor(seed), persistent=False)
        self.note = {"seed": seed}

    def get_extra_state(self):
        return self.note

    def set_extra_state(self, state):
        self.note = state


def contents(model):
    items = model.state_dict().items()
    return {name: value.tolist() if torch.is_tensor(value) else value for name, value in items}


def stepped_adam(model):
    adam = torch.optim.Adam([model.trained], lr=0.01)
    model.trained.square().sum().backward()
    adam.step()
    return adam


class WholeModel(MeshTest):
    def test_after_a_start(self):
        models = [Model(seed) for seed in range(3)]
        self.train(models, lambda mesh, model: None)
        self.assertEqual([contents(model) for model in models], [contents(Model(0))] * 3)
        self.assertEqual([int(model.cache) for model in models], [0, 1, 2])

    def test_after_a_consensus_but_for_what_is_local(self):
        def work(mesh, model):
            model.order += int(mesh.replica_name[1])
            model.frozen.data += int(mesh.replica_name[1])
            return mesh.consensus()

        models = [Model(1), Model(2)]
        self.assertEqual(self.train(models, work, local=["gr*"]), [True, True])
        self.assertEqual(contents(models[1]), {**contents(Model(1)), "grown": [1, 1]})

    def test_after_a_join_with_a_large_optimizer(self):
        first, late = Model(1), Model(2)
        adams = stepped_adam(first), torch.optim.Adam([late.trained])
        with self.mesh(first, "first", state={"adam": adams[0]}) as mesh, self.meanwhile(mesh.step):
            self.mesh(late, "late", state={"adam": adams[1]}).leave()
        self.assertEqual(contents(late), contents(first))
        self.assertEqual(adams[1].param_groups[0]["lr"], 0.01)
        torch.testing.assert_close(adams[1].state[late.trained], adams[0].state[first.trained])

    def test_after_a_join_although_a_frozen_parameter_changes_all_the_time(self):
        first, late = Model(1), Model(2)
        first.frozen.data, late.frozen.data = torch.ones(9), torch.zeros(9)
        mesh = self.mesh(first, "first")
        with mesh, self.meanwhile(mesh.step), self.meanwhile(lambda: first.frozen.data.add_(1)):
            self.mesh(late, "late").leave()
        self.assertGreaterEqual(float(late.frozen.min()), 1)

    def test_a_frozen_tensor_of_another_shape_is_named(self):
        models = [Model(1), Model(1)]
        models[1].frozen.data = torch.zeros(4)
        with self.assertRaisesRegex(RuntimeError, r"frozen is torch.float32 of shape \(4,\) here"):
            self.train(models, lambda mesh, model: None)

    def test_mistakes_are_named(self):
        with self.assertRaisesRegex(ValueError, "local names 'typo'"):
            self.mesh(Model(1), "r", local=["typo"])
        with self.assertRaisesRegex(ValueError, "weight is not initialized"):
            self.mesh(torch.nn.LazyLinear(3), "r")

    def test_should_stop_takes_an_assignment_until_the_next_step(self):
        with self.mesh(Model(1), "r") as mesh:
            for value in True, False:
                mesh.should_stop = value
                self.assertIs(mesh.should_stop, value)
                mesh.step()
                self.assertIs(mesh.should_stop, not value)
                mesh.request_stop()

    def test_the_best_model_replaces_the_others(self):
        def work(mesh, model):
            mesh.consensus()
            k = int(mesh.replica_name[1])
            model.trained.data.fill_(k)
            return mesh.take_best([None, -0.5, -2.0][k]), model.trained.unique().tolist()

        self.assertEqual(self.train([Model(1) for _ in range(3)], work), [(True, [1])] * 3)


class Checkpoints(MeshTest):
    def setUp(self):
        super().setUp()
        self.path = f"{self.new_folder()}/run/last.pt"

    def test_replicas_save_their_mean_and_a_machine_without_the_file_resumes_too(self):
        def work(mesh, model):
            model.trained.data.fill_(int(mesh.replica_name[1]))
            move_step(mesh, 39)
            mesh.step()
            return mesh.save(self.path)

        self.assertEqual(self.train([Model(1), Model(2)], work, resume=self.path), [True, True])
        saved = torch.load(self.path)
        self.assertEqual((saved["step"], saved["model"]["trained"].unique().tolist()), (40, [0.5]))
        models = [Model(1), Model(4)]
        with self.mesh(models[0], "r", run_id="again", resume=self.path) as mesh:
            self.assertEqual(mesh.steps, 40)
            with self.meanwhile(mesh.step):
                self.mesh(models[1], "new", run_id="again", resume=self.path + ".none").leave()
        self.assertEqual(contents(models[1]), contents(models[0]))

    def test_without_a_daemon_a_replica_saves_what_it_has(self):
        self.daemon.kill()
        model, resumed = Model(1), Model(1)
        adam, resumed_adam = stepped_adam(model), torch.optim.Adam([resumed.trained])
        with self.mesh(model, "r", state={"adam": adam}) as mesh:
            mesh.step()
            with self.assertLogs("weightmesh") as logged:
                self.assertFalse(mesh.consensus())
            self.assertIn("mesh.save", logged.output[0])
            self.assertFalse(mesh.save(self.path))
        with self.mesh(resumed, "r", state={"adam": resumed_adam}, resume=self.path) as mesh:
            self.assertEqual((mesh.steps, contents(resumed)), (1, contents(model)))
        torch.testing.assert_close(resumed_adam.state[resumed.trained], adam.state[model.trained])


class Wrapper:
    """Hides a scheduler, as accelerate does, and steps it twice."""

    def __init__(self, scheduler):
        self.inner = scheduler
        self.state_dict, self.load_state_dict = scheduler.state_dict, scheduler.load_state_dict

    def step(self):
        self.inner.step()
        self.inner.step()


class Optimizers(MeshTest):
    def test_a_joiner_has_the_rate_of_the_others_through_a_wrapper(self):
        def trainer(name):
            model = torch.nn.Linear(2, 2)
            sgd = torch.optim.SGD(model.parameters(), 1)
            wrapper = Wrapper(torch.optim.lr_scheduler.ExponentialLR(sgd, 0.9999))
            mesh, rates = self.mesh(model, name, state={"s": wrapper}), {}

            def step():
                sgd.step()
                wrapper.step()
                rates[mesh.step().round] = sgd.param_groups[0]["lr"]

            return mesh, step, rates

        first, step, expected = trainer("first")
        with first, self.meanwhile(step):
            late, step_late, found = trainer("late")
            with late:
                for _ in range(10):
                    step_late()
        self.assertEqual(found, {round: expected[round] for round in found})

    def test_a_joiner_knows_after_the_first_step_how_far_a_wrapper_moves(self):
        optimizers = [torch.optim.SGD([torch.zeros(1)], 1) for _ in range(2)]
        first, late = (Wrapper(torch.optim.lr_scheduler.StepLR(sgd, 9)) for sgd in optimizers)
        sender = State({"s": first})
        optimizers[0].step()
        first.step()
        sender.watch()
        State({"s": late}).load(sender.dump(in_step=True), {}, steps_since=3, in_step=False)
        self.assertEqual(late.inner.last_epoch, 8)

    def test_rates_that_differ_and_weights_of_the_optimizer_are_told_once(self):
        def work(mesh, model):
            sgd = torch.optim.SGD(model.parameters(), 1 + int(mesh.replica_name[1]))
            if mesh.replica_name == "r0":
                sgd.state[model.weight]["slow"] = model.weight.detach().clone()
            for _ in range(70):
                mesh.step()

        with self.assertLogs("weightmesh") as logged:
            self.train([torch.nn.Linear(2, 2), torch.nn.Linear(2, 2)], work)
        warnings = [line for line in logged.output if "replicas range from 1 to 2" in line]
        self.assertEqual(len(warnings), 2)
        self.assertEqual(sum("keeps weights of its own ('slow')" in x for x in logged.output), 1)


if __name__ == "__main__":
    unittest.main()
