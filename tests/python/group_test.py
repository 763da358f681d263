"""Workers that are one replica: weightmesh.Mesh(group=...) with torch.distributed's gloo."""
import multiprocessing
import os
import signal
import unittest

import torch
import torch.distributed as dist

from groups import GroupsTest

STEPS = 4


class GroupTest(GroupsTest):
    def test_groups_train_like_replicas_with_the_mean_gradient_of_each(self):
        def gradient(model, worker, step):
            numbers = torch.Generator().manual_seed(100 * worker + step)
            model.zero_grad()
            model(torch.randn(16, 8, generator=numbers)).square().sum().backward()

        def train(group, model, mesh, learn):
            optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
            for step in range(STEPS):
                learn(step)
                optimizer.step()
                mesh.step()
            mesh.leave()
            return [value.detach().numpy() for value in model.parameters()]

        def crossover(group, _):
            torch.manual_seed(1)
            model = torch.nn.Linear(8, 4)

            def learn(step):
                sums = [torch.zeros_like(value) for value in model.parameters()]
                for worker in (2 * group, 2 * group + 1):
                    gradient(model, worker, step)
                    for total, value in zip(sums, model.parameters()):
                        total += value.grad / 2
                for total, value in zip(sums, model.parameters()):
                    value.grad = total

            return train(group, model, self.mesh(model, f"r{group}", replicas_min=2), learn)

        def hierarchical(group, rank):
            torch.manual_seed(1)
            model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 4))
            mesh = self.mesh(model, f"r{group}", replicas_min=2, group=dist.group.WORLD)
            return train(
                group, model, mesh, lambda step: gradient(model, 2 * group + rank, step)
            )

        expected = self.run_groups(crossover, groups=2, workers=1)
        found = self.run_groups(hierarchical, groups=2, workers=2)
        for group in range(2):
            for worker in found[group]:
                for value, wanted in zip(worker, expected[group][0]):
                    self.assertEqual(value.tobytes(), wanted.tobytes())

    def test_a_group_saves_its_own_weights_while_the_other_does_not_save(self):
        folder = self.new_folder()

        def work(group, rank):
            options = {"group": dist.group.WORLD, "replicas_min": 2, "resume": f"{folder}/{group}"}
            model, resumed = torch.nn.Linear(8, 4), torch.nn.Linear(8, 4)
            with self.mesh(model, f"r{group}", **options) as mesh:
                mesh.step()
                model.bias.data.fill_(group + 1)
                if group == 1:
                    mesh.save(options["resume"], average=False)
            with self.mesh(resumed, f"r{group}", run_id="again", **options) as mesh:
                return mesh.steps, resumed.bias.tolist()

        self.assertEqual(self.run_groups(work, groups=2), [[(1, [2] * 4)] * 2] * 2)

    def test_all_ranks_have_what_rank_0_has(self):
        def work(group, rank):
            model = torch.nn.Sequential(torch.nn.Linear(8, 4), torch.nn.BatchNorm1d(4))
            seen = []

            def look(mesh, what):
                values = [value.double().sum().item() for value in model.state_dict().values()]
                seen.append((what, mesh.status, mesh.steps, mesh.run_id, mesh.replicas(), values))

            with self.mesh(model, f"r{group}", replicas_min=2, group=dist.group.WORLD) as mesh:
                seeds = mesh.seed
                look(mesh, "start")
                with torch.no_grad():
                    model[0].weight.add_(group + 1)
                look(mesh, mesh.step().arrived)
                look(mesh, mesh.consensus())
                dist.barrier()
                if group == rank == 0:
                    os.kill(self.daemon.pid, signal.SIGKILL)
                while mesh.status == "training":
                    mesh.step()
                look(mesh, "without a daemon")
            look(mesh, "left")
            return seeds, seen

        self.daemon.expect_end()
        groups = self.run_groups(work, groups=2)
        for ranks in groups:
            self.assertEqual(ranks[0][1], ranks[1][1])
            self.assertNotEqual(ranks[0][0], ranks[1][0], "each rank has its own order of the data")
        status = [seen[1] for seen in groups[0][1][1]]
        self.assertEqual(status, ["training"] * 3 + ["alone", "left"])
        self.assertEqual(groups[0][0][1][0][-1], groups[1][0][1][0][-1], "the initial weights")

    def test_all_ranks_of_a_late_group_get_master_weights_and_schedule(self):
        trains, is_done = multiprocessing.Event(), multiprocessing.Event()

        def work(group, rank):
            model = torch.nn.Linear(2, 2, bias=False).bfloat16()
            master = torch.full((2, 2), 1 + 2**-12 if group == 0 else 5.0)
            schedule = torch.optim.lr_scheduler.StepLR(torch.optim.SGD([master], 1), 1000)
            options = dict(master_weights=lambda _: master, state={"schedule": schedule})
            if group == 1:
                trains.wait(60)
                try:
                    with self.mesh(model, "late", group=dist.group.WORLD, **options) as mesh:
                        return master.unique().item(), schedule.last_epoch - mesh.steps
                finally:
                    is_done.set()
            if rank == 0:
                with self.mesh(model, "first", **options) as mesh:
                    while not is_done.is_set():
                        schedule.optimizer.step()
                        schedule.step()
                        mesh.step()
                        trains.set()

        self.assertEqual(self.run_groups(work, groups=2)[1], [(1 + 2**-12, 0)] * 2)

    def test_an_error_of_rank_0_reaches_all_ranks(self):
        def work(group, rank):
            try:
                self.mesh(torch.nn.Linear(2, 2), "r", group=dist.group.WORLD, mode="fast")
            except ValueError as error:
                return str(error)

        for text in self.run_groups(work, groups=1)[0]:
            self.assertIn("mode is 'fast'", text)

    def test_ranks_with_different_models_are_refused(self):
        def work(group, rank):
            try:
                self.mesh(torch.nn.Linear(2, 2 + rank), "r", group=dist.group.WORLD)
            except ValueError as error:
                return str(error)

        for text in self.run_groups(work, groups=1)[0]:
            self.assertIn("different models", text)


if __name__ == "__main__":
    unittest.main()
