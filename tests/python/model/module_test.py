"""weightmesh.Mesh with PyTorch modules and a real daemon."""
import copy
import unittest

import torch

from meshes import MeshTest

from weightmesh._model.layout import memory_order


def linear(value=0.0, **options):
    model = torch.nn.Linear(8, 4, **options)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.fill_(value)
    return model


class Mixing(MeshTest):
    def exchange(self, models, steps=3, **options):
        """Several steps of both models, without training."""

        def work(mesh, model):
            for _ in range(steps):
                mesh.step()

        self.train(models, work, allow_different_init=1, **options)

    def assert_all(self, tensor, value):
        torch.testing.assert_close(tensor, torch.full_like(tensor, value), atol=0, rtol=0)

    def test_parameters_meet_at_the_mean(self):
        models = [linear(0.0), linear(1.0)]
        self.exchange(models)
        for model in models:
            self.assert_all(model.weight.data, 0.5)
            self.assert_all(model.bias.data, 0.5)

    def test_half_precision_keeps_what_rounding_would_lose(self):
        for kind in (torch.bfloat16, torch.float16):
            # 1 and its successor: their mean is no number of this type.
            step = torch.finfo(kind).eps
            models = [linear(1.0).to(kind), linear(1.0 + step).to(kind)]

            def work(mesh, model):
                for _ in range(3):
                    mesh.step()
                with torch.no_grad():
                    model.weight.add_(step)  # an optimizer step
                mesh.step()
                return mesh._weights._copies[0].clone()

            for kept in self.train(models, work, allow_different_init=1, run_id=str(kind)):
                self.assert_all(kept, 1.0 + 1.5 * step)

    def test_double_precision_keeps_its_own_digits(self):
        models = [linear(1.0 + 2.0**-40).double() for _ in range(2)]
        with torch.no_grad():
            for k, model in enumerate(models):
                model.weight.fill_(1.0 + 2.0**-40)
                model.bias.fill_(float(k))
        self.exchange(models)
        self.assert_all(models[0].weight.data, 1.0 + 2.0**-40)
        self.assert_all(models[0].bias.data, 0.5)

    def test_tied_weights_are_one_parameter(self):
        def tied(value):
            model = torch.nn.Sequential(torch.nn.Embedding(5, 3), torch.nn.Linear(3, 5, bias=False))
            model[1].weight = model[0].weight
            with torch.no_grad():
                model[0].weight.fill_(value)
            return model

        models = [tied(0.0), tied(1.0)]
        self.exchange(models)
        self.assert_all(models[0][1].weight.data, 0.5)
        self.assertIs(models[0][1].weight, models[0][0].weight)

    def test_running_statistics_are_mixed_and_integers_are_not(self):
        def normalized(value):
            model = torch.nn.BatchNorm1d(3)
            model.running_var.fill_(value)
            model.num_batches_tracked.fill_(int(value))
            return model

        models = [normalized(1.0), normalized(3.0)]
        self.exchange(models)
        self.assert_all(models[0].running_var, 2.0)
        self.assertEqual(int(models[0].num_batches_tracked), 1)

    def test_any_order_of_memory(self):
        def convolution(value):
            model = torch.nn.Conv2d(3, 8, 3).to(memory_format=torch.channels_last)
            ramp = torch.arange(8 * 3 * 9, dtype=torch.float32).view(8, 3, 3, 3)
            model.weight.data.copy_(ramp + value)
            model.bias.data = torch.full((16,), value)[::2]  # has gaps
            return model

        models = [convolution(0.0), convolution(2.0)]
        self.exchange(models)
        for model in models:
            torch.testing.assert_close(model.weight.data, convolution(1.0).weight.data)
            self.assert_all(model.bias.data, 1.0)

    def test_equal_shapes_in_another_order_of_memory_are_refused(self):
        models = [torch.nn.Conv2d(3, 3, 3) for _ in range(2)]
        models[1].load_state_dict(models[0].state_dict())
        models[1].to(memory_format=torch.channels_last)
        self.assertIn("memory order 0231", self.refusal(models, init="own"))


class Changing(MeshTest):
    def test_replaced_parameters_are_followed(self):
        model = linear()
        with self.mesh(model, "r") as mesh:
            model.weight.data = torch.ones(4, 8)
            mesh.step()
            model.weight = torch.nn.Parameter(torch.ones(4, 8))
            mesh.step()
            self.assertEqual(mesh._weights._places[0][0], model.weight.data_ptr())

    def test_what_the_run_cannot_follow_is_an_error(self):
        def shrink(model):
            model.weight.data = torch.ones(2, 8)

        def transpose(model):
            model.weight.data = model.weight.data.view(8, 4).t()  # same address, same shape

        def grow(model):
            model.register_parameter("scale", torch.nn.Parameter(torch.ones(1)))

        def unfreeze(model):
            model.bias.requires_grad_(True)

        changes = {shrink: "another shape", transpose: "order", grow: "scale", unfreeze: "bias was frozen"}
        for change, text in changes.items():
            model = linear()
            model.bias.requires_grad_(False)
            with self.subTest(text), self.mesh(model, "r", run_id=text) as mesh:
                mesh.step()
                change(model)
                with self.assertRaisesRegex(ValueError, text):
                    mesh.step()

    def test_a_type_that_cannot_be_averaged_is_named_with_its_cure(self):
        for dtype, cure in (torch.complex64, "view_as_real"), (torch.uint8, "a buffer"):
            model = linear()
            model.odd = torch.nn.Parameter(torch.zeros(3, dtype=dtype), requires_grad=dtype.is_complex)
            with self.subTest(cure), self.assertRaisesRegex(TypeError, f"odd is of type {dtype}.*{cure}"):
                self.mesh(model, "r", run_id=cure, frozen=True)

    def test_frozen_parameters_that_must_be_equal_are_checked(self):
        def frozen(bias):
            model = linear()
            model.bias.data.fill_(bias)
            model.bias.requires_grad_(False)
            return model

        with self.assertRaisesRegex(RuntimeError, "differ from the run's in bias"):
            self.train([frozen(0.0), frozen(1.0)], lambda mesh, model: None, init="equal")
        self.train([frozen(1.0), frozen(1.0)], lambda mesh, model: mesh.step(), run_id="equal")

    def test_a_buffer_that_changes_and_is_not_mixed_is_named_once(self):
        model = linear()
        model.register_buffer("codebook", torch.zeros(3))
        with self.mesh(model, "r") as mesh, self.assertLogs("weightmesh") as logged:
            for _ in range(3):
                model.codebook.add_(1)
                mesh.step()
        self.assertEqual(len(logged.output), 1)
        self.assertIn("codebook", logged.output[0])


    def test_a_buffer_from_inference_mode_has_no_version(self):
        model = linear()
        with torch.inference_mode():
            model.register_buffer("cache", torch.ones(3))
        with self.mesh(model, "r") as mesh:
            self.assertEqual(mesh.step().round, 1)

    def test_a_buffer_that_is_replaced_at_each_step_leaves_the_rest_alone(self):
        def one():
            module = linear().to(torch.bfloat16)
            module.register_buffer("average", torch.zeros(1))
            return module

        def work(mesh, module):
            for _ in range(3):
                module.average = module.average * 0.9 + 1
                copies = mesh._weights._copies
                mesh.step()
            return copies is mesh._weights._copies and len(copies) > 0

        with self.assertLogs("weightmesh") as logged:
            self.assertEqual(self.train([one(), one()], work), [True, True])
        self.assertIn("average", logged.output[0])


class Training(MeshTest):
    def test_a_replica_that_joins_has_the_learning_rate_of_the_run(self):
        def optimizer_of(model):
            optimizer = torch.optim.SGD(model.parameters(), lr=1.0)
            return optimizer, torch.optim.lr_scheduler.MultiStepLR(optimizer, [2, 100], gamma=0.1)

        first = linear()
        optimizer, schedule = optimizer_of(first)
        with self.mesh(first, "first", state={"schedule": schedule}) as mesh:
            for _ in range(3):
                optimizer.step()
                schedule.step()
            for _ in range(3):  # the scheduler counts epochs, so it stands still here
                mesh.step()
            late = linear(9.0)
            late_optimizer, late_schedule = optimizer_of(late)
            with self.meanwhile(mesh.step), self.mesh(late, "late", state={"schedule": late_schedule}):
                self.assertAlmostEqual(late_optimizer.param_groups[0]["lr"], 0.1)
                self.assertIn(100, late_schedule.milestones)
        torch.testing.assert_close(late.weight, first.weight)

    def test_replicas_learn_together(self):
        torch.manual_seed(1)
        start = torch.nn.Sequential(torch.nn.Linear(2, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))
        models = [copy.deepcopy(start) for _ in range(2)]

        def work(mesh, model):
            numbers = torch.Generator().manual_seed(mesh.seed)
            optimizer = torch.optim.Adam(model.parameters(), lr=0.02)
            for _ in range(150):
                points = torch.rand(32, 2, generator=numbers) * 2 - 1
                loss = (model(points) - points.prod(1, keepdim=True)).square().mean()
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                mesh.step()
            self.assertTrue(mesh.consensus())
            return float(loss)

        for loss in self.train(models, work):
            self.assertLess(loss, 0.02)
        torch.testing.assert_close(models[0][0].weight, models[1][0].weight, atol=1e-3, rtol=0)


class OuterOptimizer(MeshTest):
    def test_every_kind_of_weight_is_right(self):
        """One replica adds 1 to all weights, the other nothing. So the average has changed by 0.5, and
        the outer optimizer makes 0.7 · (0.5 + 0.5 · 0.5) of it."""

        def make():
            torch.manual_seed(1)
            module = torch.nn.Module()
            module.plain = torch.nn.Linear(3, 5)
            module.tied = torch.nn.Linear(3, 5)
            module.tied.weight = module.plain.weight
            module.same_memory = torch.nn.Linear(3, 5)
            module.same_memory.bias.data = module.plain.bias.data
            module.half = torch.nn.Linear(3, 5).bfloat16()
            module.double = torch.nn.Linear(3, 5).double()
            module.last = torch.nn.Conv2d(3, 5, 2).to(memory_format=torch.channels_last)
            module.frozen = torch.nn.Linear(3, 5).requires_grad_(False)
            module.norm = torch.nn.BatchNorm1d(5)
            return module

        modules = [make(), make()]

        def work(mesh, module):
            if module is modules[1]:
                with torch.no_grad():
                    for value in {p.data_ptr(): p for p in module.parameters()}.values():
                        value += value.requires_grad
                    module.norm.running_mean += 1
            mesh.step()

        options = dict(local_steps=1, local_steps_from=0, outer_momentum=0.5, outer_rate=0.7)
        self.train(modules, work, **options)
        before = make().state_dict()
        for module in modules:
            for name, value in module.state_dict().items():
                change = 0.0 if "frozen" in name or "num_batches" in name else 0.525
                change = {"norm.running_mean": 0.5, "norm.running_var": 0.0}.get(name, change)
                close = 0.02 if value.dtype == torch.bfloat16 else 1e-5
                expected = before[name] + change
                torch.testing.assert_close(value, expected.to(value.dtype), atol=close, rtol=0, msg=name)


class Layout(unittest.TestCase):
    def test_memory_order(self):
        images = torch.empty(64, 8, 3, 3).to(memory_format=torch.channels_last)
        self.assertEqual(memory_order(images), ([64, 3, 3, 8], "0231"))
        self.assertEqual(memory_order(torch.empty(2, 3).t()), ([2, 3], "10"))
        self.assertEqual(memory_order(torch.empty(2, 3)), ([2, 3], ""))
        self.assertEqual(memory_order(torch.empty(2, 6)[:, ::2]), ([2, 3], ""))


if __name__ == "__main__":
    unittest.main()
