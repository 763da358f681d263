"""Habits of training scripts that would spoil a run without a word."""
import copy
import json
import pickle
import random
import unittest

import numpy
import torch

from meshes import MeshTest

from weightmesh._state.parts import State

torch.set_num_threads(1)
schedulers = torch.optim.lr_scheduler


def linear(value, dtype=torch.float32):
    model = torch.nn.Linear(8, 4, bias=False).to(dtype)
    torch.nn.init.constant_(model.weight, value)
    return model


class Precision(MeshTest):
    def train_with_masters(self):
        """The optimizer makes its copies in its first step, and overwrites the parameters from them."""
        masters = {}

        def work(mesh, model):
            for _ in range(8):
                master = masters.setdefault(model.weight, model.weight.detach().float())
                master += 2**-12
                model.weight.data.copy_(master)
                mesh.step()
            return master.unique().item()

        models = [linear(0, torch.bfloat16), linear(1, torch.bfloat16)]
        return self.train(models, work, init="own", master_weights=masters.get)

    def test_master_weights_are_mixed_with_all_their_digits(self):
        self.assertEqual(self.train_with_masters(), [0.5 + 2**-9] * 2)

    def test_a_checkpoint_does_not_get_the_rounding_error_of_the_old_weights(self):
        def work(mesh, model):
            mesh.step()
            model.load_state_dict(linear(0).state_dict())
            mesh.step()
            return float(model.weight.data.abs().max())

        models = [linear(1, torch.bfloat16), linear(1 + 2**-7, torch.bfloat16)]
        self.assertEqual(self.train(models, work, init="own"), [0, 0])

    def test_a_consensus_heals_double_precision(self):
        def work(mesh, model):
            if mesh.replica_name == "r0":
                model.weight.data.fill_(float("nan"))
            return mesh.consensus(), float(model.weight.data.mean())

        models = [linear(1, torch.float64), linear(1, torch.float64)]
        self.assertEqual(self.train(models, work, init="own"), [(True, 1)] * 2)


class Changes(MeshTest):
    def test_a_new_submodule_is_mixed_in_place_of_the_old_one(self):
        def work(mesh, model):
            model[0] = linear(int(mesh.replica_name[1]))
            mesh.step()
            return float(model[0].weight.data.mean())

        models = [torch.nn.Sequential(linear(7)) for _ in range(2)]
        self.assertEqual(self.train(models, work, init="own"), [0.5] * 2)

    def test_the_outer_optimizer_does_not_continue_the_jump_to_a_checkpoint(self):
        def work(mesh, model):
            copy.deepcopy(model)
            model.load_state_dict(linear(5).state_dict())
            for _ in range(4):
                mesh.step()
            return float(model.weight.data.mean())

        options = dict(init="own", local_steps=2, local_steps_from=0)
        self.assertEqual(self.train([linear(0), linear(0)], work, **options), [5, 5])

    def test_a_pickled_model_holds_nothing_of_the_mesh(self):
        model = linear(1)
        model.register_load_state_dict_post_hook(print)
        with self.mesh(model, "r", local_steps="auto"):
            pickled = pickle.dumps(model)
        self.assertNotIn(b"weightmesh", pickled)
        self.assertEqual(list(pickle.loads(pickled)._load_state_dict_post_hooks.values()), [print])
        self.assertEqual(pickle.dumps(model).count(b"reduce"), 0)

    def test_the_same_batches_and_a_lost_peer_are_told_once(self):
        def work(mesh, model):
            for _ in range(40):
                model.weight.data += 1
                mesh.step()
            while mesh.replica_name == "r0" and mesh.replicas() > 1:
                mesh.step()
            for _ in range(3):
                mesh.step()

        with self.assertLogs("weightmesh") as logged:
            self.train([linear(0), linear(0)], work, init="own")
        self.assertEqual(sum("same batches" in line for line in logged.output), 2)
        self.assertEqual(sum("from 2 to 1" in line for line in logged.output), 1)

    def test_a_compiled_function_may_call_step(self):
        model = linear(1)
        with self.mesh(torch.compile(model, backend="eager"), "r") as mesh:
            graphs = []

            @torch.compile(backend=lambda graph, _: graphs.append(graph) or graph)
            def step(x):
                return model(x), mesh.step()

            self.assertEqual([step(torch.ones(8))[1].round for _ in range(3)], [1, 2, 3])
        self.assertEqual(len(graphs), 1)


class Holder:
    def __init__(self, **state):
        self.state = state

    def state_dict(self):
        return self.state

    def load_state_dict(self, state):
        self.state = state


class JoinersState(unittest.TestCase):
    def test_schedulers_go_on_with_the_rates_of_the_run(self):
        kinds = [
            lambda o: schedulers.MultiStepLR(o, [2, 8, 12]),
            lambda o: schedulers.CosineAnnealingLR(o, 20),
            lambda o: schedulers.OneCycleLR(o, 2, total_steps=20),
            lambda o: schedulers.LambdaLR(o, lambda step: 1 / (1 + step)),
            lambda o: schedulers.SequentialLR(
                o, [schedulers.LinearLR(o), schedulers.CosineAnnealingLR(o, 20)], [7]
            ),
        ]

        def rates(scheduler, state, steps):
            for _ in range(steps):
                yield scheduler.optimizer.param_groups[0]["lr"]
                scheduler.optimizer.step()
                scheduler.step()
                state.watch()

        for make in kinds:
            first, late = [make(torch.optim.SGD(linear(0).parameters(), 1)) for _ in range(2)]
            sender, receiver = State({"s": first}), State({"s": late})
            list(rates(first, sender, 5))
            receiver.load(sender.dump(in_step=True), {}, steps_since=4, in_step=False)
            self.assertEqual(list(rates(late, receiver, 6)), list(rates(first, sender, 10))[4:])

    def test_random_generators_and_an_optimizer_that_has_not_stepped_yet(self):
        models = [linear(0), linear(0)]
        optimizers = [torch.optim.Adam(model.parameters()) for model in models]
        for model in models:
            model(torch.ones(8)).sum().backward()
        optimizers[0].step()
        numbers = Holder(a=random.getstate(), b=torch.get_rng_state(), c=numpy.random.get_state())
        received = Holder()
        text = State({"o": optimizers[0], "n": numbers}).dump(False)
        State({"o": optimizers[1], "n": received}).load(json.loads(json.dumps(text)), {}, 0, False)
        random.setstate(received.state["a"])
        torch.set_rng_state(received.state["b"])
        numpy.random.set_state(received.state["c"])
        optimizers[1].step()
        self.assertEqual(optimizers[1].state[models[1].weight]["step"], 2)

    def test_a_part_that_outgrows_the_blob_leaves_the_others_in_it(self):
        large, small, received = Holder(), Holder(), Holder()
        sender = State({"large": large, "small": small})
        large.state, small.state = {"x": torch.zeros(50_000)}, {"epoch": 3}
        dump, large_received = sender.dump(False), Holder()
        self.assertEqual(dump["large"], ["large"])
        receiver = State({"large": large_received, "small": received})
        receiver.load(dump, {"large": sender.for_transfer()["large"]}, 0, False)
        self.assertEqual((received.state, len(large_received.state["x"])), ({"epoch": 3}, 50_000))


if __name__ == "__main__":
    unittest.main()
