"""Tests that one replica's bad weights, such as NaN or a sudden jump, do not spread to the others.

Legitimate values must still be synced: a large move of all replicas, or weights next to a constant
-inf.

MeshTest starts a real daemon, and its `train` runs work(mesh, model) on one thread per replica. To
*mix* is to average with a peer's weights. A replica whose weights have jumped must be left out, and
take the others' weights instead.
"""

import math
import threading
import unittest

import torch

from meshes import SECONDS_MAX, MeshTest

torch.set_num_threads(1)


class Sickness(MeshTest):
    def train_with(self, accident, optimizer=torch.optim.SGD, **options):
        """Three replicas learn weights near 1, and accident(model) spoils a gradient of the third.

        Asserts that the first two never stray, and that the third recovers. Returns the log.
        """

        def work(mesh, model):
            numbers = torch.Generator().manual_seed(mesh.seed)
            learner = optimizer(model.parameters(), lr=0.05)
            worst = 0
            for step in mesh.until(120):
                noise = 0.1 * torch.randn(model.weight.shape, generator=numbers)
                model.weight.grad = model.weight.detach() - 1 + noise
                if step == 60 and mesh.replica_name == "r2":
                    accident(model)
                learner.step()
                mesh.step()
                if step >= 60:
                    worst = max(worst, float((model.weight.data - 1).abs().max().nan_to_num(99)))
            return worst, float((model.weight.data - 1).abs().max())

        models = [torch.nn.Linear(40, 40, bias=False) for _ in range(3)]
        with self.assertLogs("weightmesh") as logged:
            found = self.train(models, work, **options)
        for worst, _ in found[:2]:
            self.assertLess(worst, 1)
        self.assertLess(found[2][1], 0.2)
        return "\n".join(logged.output)

    def test_nan_is_replaced_in_the_weights_and_in_the_optimizer(self):
        log = self.train_with(lambda model: model.weight.grad[3].fill_(math.nan), torch.optim.Adam)
        self.assertEqual(log.count("replica r2 held NaN"), 1)

    def test_a_jump_reaches_no_other_replica(self):
        def with_momentum(parameters, lr):
            return torch.optim.SGD(parameters, lr, momentum=0.5)

        accidents = {
            "all": lambda model: model.weight.grad.mul_(1e8),
            "one": lambda model: model.weight.grad[5, 5].fill_(1e30),
        }
        for wire in ("fp32", "int8"):
            for name, accident in accidents.items():
                with self.subTest(wire=wire, accident=name):
                    log = self.train_with(accident, with_momentum, wire=wire, run_id=name + wire)
                    self.assertIn("replica r2 jumped", log)
                    self.assertNotRegex(log, "replica r[01] jumped")

    def test_async_keeps_out_the_last_snapshot_of_a_replica_that_has_jumped(self):
        barrier = threading.Barrier(2, timeout=SECONDS_MAX)

        def work(mesh, model):
            def train(steps):
                for _ in range(steps):
                    model.weight.data += 1e-3 * torch.randn(model.weight.shape)
                    while not mesh.step().round:
                        pass

            for _ in range(20):
                train(1)
                barrier.wait()
            if mesh.replica_name == "r1":
                model.weight.data += 1e6
                train(1)
            barrier.wait()
            if mesh.replica_name == "r0":
                train(10)
            barrier.wait()
            return float(model.weight.data.abs().max())

        models = [torch.nn.Linear(40, 40, bias=False) for _ in range(2)]
        with self.assertLogs("weightmesh") as logged:
            largest, _ = self.train(models, work, mode="async")
        self.assertIn("replica r0 are suddenly far", "\n".join(logged.output))
        self.assertLess(largest, 1)

    def test_replicas_that_have_all_moved_far_still_mix(self):
        def work(mesh, model):
            sign = 1 if mesh.replica_name == "r0" else -1
            for step in range(20):
                model.weight.data += sign * (1000 if step == 10 else 0.001)
                mesh.step()
            return float(model.weight.data.abs().max())

        for largest in self.train([torch.nn.Linear(4, 4) for _ in range(2)], work):
            self.assertLess(largest, 1)

    def train_with_rates(self, rate_of, **options):
        """Three replicas pull the weights to 0, 0 and 3. Returns their means, and the warnings."""

        def work(mesh, model):
            numbers = torch.Generator().manual_seed(mesh.seed)
            k = int(mesh.replica_name[1])
            for step in mesh.until(150):
                noise = 10 * torch.randn(model.weight.shape, generator=numbers)
                model.weight.data -= rate_of(k, step) * (model.weight.data - 3 * (k == 2) + noise)
                mesh.step()
            return float(model.weight.data.mean())

        models = [torch.nn.Linear(100, 100, bias=False) for _ in range(3)]
        with self.assertLogs("weightmesh") as logged:
            return self.train(models, work, **options), "\n".join(logged.output)

    def test_a_rate_that_rises_on_all_replicas_at_once_is_no_jump(self):
        def work(mesh, model):
            common, own = (torch.Generator().manual_seed(seed) for seed in (0, mesh.seed))
            for step in mesh.until(30):
                moves = [torch.randn(model.weight.shape, generator=each) for each in (common, own)]
                model.weight.data += (1e-5 if step < 20 else 0.05) * sum(moves)
                done = mesh.step()
            return done.arrived

        with self.assertLogs("weightmesh") as logged:
            arrived = self.train([torch.nn.Linear(100, 100, bias=False) for _ in range(3)], work)
        self.assertNotIn("jumped over", "\n".join(logged.output))
        self.assertTrue(all(arrived))

    def test_a_replica_whose_rate_rises_first_counts_again_when_the_others_follow(self):
        def rate_of(k, step):
            return 0.05 if step >= (20 if k == 2 else 25) else 1e-5

        for run_id, options in enumerate([{}, {"wire": "bf16"}, {"peers": 2}]):
            with self.subTest(options):
                means, log = self.train_with_rates(rate_of, run_id=str(run_id), **options)
                self.assertIn("replica r2 jumped", log)
                self.assertAlmostEqual(sum(means) / 3, 1, delta=0.1)

    def test_a_replica_that_jumps_in_every_step_stays_out(self):
        means, _ = self.train_with_rates(lambda k, step: 50 if k == 2 and step >= 20 else 0.05)
        for mean in means:
            self.assertAlmostEqual(mean, 0, delta=0.1)

    def test_a_constant_minus_infinity_stays_and_the_rest_is_mixed(self):
        def work(mesh, model):
            model.bias.data[0] = -math.inf  # after the start
            for value in model.parameters():
                value.data += int(mesh.replica_name[1])
            for _ in range(3):
                mesh.step()
            return mesh.consensus(), model.weight.flatten().tolist(), model.bias.tolist()

        models = [torch.nn.Linear(64, 64) for _ in range(2)]
        for model in models:
            model.weight.data.zero_()[0, 0] = -math.inf
            model.bias.data.zero_()
        expected = True, [-math.inf] + [0.5] * 4095, [-math.inf] + [0.5] * 63
        self.assertEqual(self.train(models, work), [expected] * 2)


if __name__ == "__main__":
    unittest.main()
