"""Workers that are one replica: weightmesh.Mesh(group=...) with torch.distributed's gloo."""
import logging
import math
import multiprocessing
import os
import signal
import unittest
from unittest import mock

import torch
import torch.distributed as dist

from ranks.groups import GroupsTest, steps_with_messages, wait_for_wishes
from state.whole_state_test import Model, contents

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

    def test_the_optimizers_of_all_ranks_recover_from_nan(self):
        def work(group, rank):
            torch.manual_seed(1)
            model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 4))
            adam = torch.optim.AdamW(model.parameters(), lr=0.01)
            options = dict(group=dist.group.WORLD, local_steps=8, fragments=2, local_steps_from=0)
            with self.mesh(model, f"r{group}", replicas_min=2, **options) as mesh:
                torch.manual_seed(mesh.seed)
                for step in range(80):
                    adam.zero_grad()
                    factor = math.nan if (group, step) == (1, 21) else 1
                    (factor * model(torch.randn(16, 8)).square().mean()).backward()
                    adam.step()
                    mesh.step()
            moments = [state["exp_avg"] for state in adam.state.values()]
            return all(value.isfinite().all() for value in [*moments, *model.parameters()])

        self.assertEqual(self.run_groups(work, groups=2), [[True, True]] * 2)

    def test_all_ranks_resume_with_extra_state_and_a_buffer_that_has_grown(self):
        path = self.new_folder() / "last.pt"

        def work(group, rank):
            with self.mesh(Model(5), "r", group=dist.group.WORLD) as mesh:
                mesh.save(path)
            model = Model(1)
            self.mesh(model, "r", run_id="again", group=dist.group.WORLD, resume=path).leave()
            return contents(model)

        self.assertEqual(self.run_groups(work, groups=1), [[contents(Model(5))] * 2])

    def test_all_ranks_of_a_late_group_get_the_whole_model_and_a_large_optimizer(self):
        trains, is_done = multiprocessing.Event(), multiprocessing.Event()

        def work(group, rank):
            model = Model(1 + group)
            adam = torch.optim.Adam([model.trained], lr=0)
            if group == 1:
                trains.wait(60)
                self.mesh(model, "late", group=dist.group.WORLD, state={"adam": adam}).leave()
                is_done.set()
            else:
                model.trained.square().sum().backward()
                adam.step()
            if group == rank == 0:
                with self.mesh(model, "first", state={"adam": adam}) as mesh:
                    trains.set()
                    while not is_done.is_set():
                        mesh.step()
            return contents(model), adam.state[model.trained]["exp_avg"].tolist()

        first, late = self.run_groups(work, groups=2)
        self.assertEqual(late, first)

    def test_any_rank_can_stop_the_run_and_all_ranks_hear_it_in_one_step(self):
        def work(group, rank, **options):
            model = torch.nn.Linear(2, 2)
            with self.mesh(model, f"r{group}", replicas_min=2, group=dist.group.WORLD, **options) as mesh:
                seen = []
                for step in range(20):
                    if (group, rank, step) == (0, 1, 5):
                        mesh.request_stop()
                    seen.append(mesh.should_stop)
                    mesh.step()
                    seen.append(mesh.should_stop)
                return seen

        for options in {"run_id": "a"}, {"run_id": "b", "local_steps": 4, "local_steps_from": 0}:
            for first, second in self.run_groups(lambda *place: work(*place, **options), groups=2):
                self.assertEqual(first, second)
                self.assertEqual((first[9], first[-1]), (False, True))

    def test_ranks_that_all_ask_to_stop_hear_it_at_once_and_tell_the_run(self):
        def work(group, rank):
            options = dict(replicas_min=2, group=dist.group.WORLD, local_steps=4, local_steps_from=0)
            with self.mesh(torch.nn.Linear(2, 2), f"r{group}", **options) as mesh, wait_for_wishes(60):
                mesh.step()
                if group == 0:
                    mesh.request_stop()
                seen = [mesh.should_stop]
                for _ in range(3):
                    mesh.step()
                return seen + [mesh.should_stop]

        self.assertEqual(self.run_groups(work, groups=2), [[[True, True]] * 2, [[False, True]] * 2])

    def test_a_rank_that_asks_to_stop_too_late_for_the_others_gets_their_verdict(self):
        def work(group, rank):
            with self.mesh(torch.nn.Linear(2, 2), "r", group=dist.group.WORLD) as mesh:
                for turn in range(2):
                    if turn == rank:
                        mesh.request_stop()
                        early = mesh.should_stop
                    dist.barrier()
                mesh.step()
                return early, mesh.should_stop

        self.assertEqual(self.run_groups(work, groups=1), [[(False, True)] * 2])

    def test_a_consensus_tells_all_of_a_stop_that_a_later_rank_has_asked_for(self):
        def work(group, rank):
            with self.mesh(torch.nn.Linear(2, 2), f"r{group}", replicas_min=2, group=dist.group.WORLD) as mesh:
                if (group, rank) == (0, 1):
                    mesh.request_stop()
                return mesh.consensus(), mesh.should_stop

        self.assertEqual(self.run_groups(work, groups=2), [[(True, True)] * 2] * 2)

    def test_a_step_that_exchanges_nothing_sends_nothing_between_the_ranks(self):
        def work(group, rank):
            options = dict(group=dist.group.WORLD, local_steps=5, local_steps_from=0)
            with self.mesh(torch.nn.Linear(2, 2), f"r{group}", replicas_min=2, **options) as mesh:
                return steps_with_messages(mesh, 15)

        self.assertEqual(self.run_groups(work, groups=2), [[[5, 10, 15]] * 2] * 2)

    def test_a_group_that_is_alone_does_not_send_its_model_between_the_ranks(self):
        def work(group, rank):
            with self.mesh(torch.nn.Linear(2, 2), "r", group=dist.group.WORLD) as mesh:
                with mock.patch.object(dist, "broadcast", wraps=dist.broadcast) as broadcast:
                    mesh.step()
                return mesh.status, mesh.steps, broadcast.call_count

        self.daemon.kill()
        self.assertEqual(self.run_groups(work, groups=1), [[("alone", 1, 0)] * 2])

    def test_the_arguments_of_rank_0_count_and_only_rank_0_logs(self):
        def work(group, rank):
            options = dict(local_steps=5, local_steps_from=0, start_step=10) if rank == 0 else {}
            model, log = torch.nn.Linear(2, 2), mock.Mock(level=logging.WARNING)
            model.register_buffer("changes", torch.zeros(1))
            logging.getLogger("weightmesh").addHandler(log)
            with self.mesh(model, f"r{rank}", group=dist.group.WORLD, **options) as mesh:
                model.changes += 1
                for _ in range(5):
                    mesh.step()
                return mesh.replica_name, mesh.steps, mesh.local_steps, log.handle.call_count

        self.assertEqual(self.run_groups(work, groups=1), [[("r0", 15, 5, 1), ("r0", 15, 5, 0)]])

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


class Gloo(GroupsTest):
    def test_ranks_that_cannot_connect_name_the_variable(self):
        def work(group, rank):
            with mock.patch.dict("os.environ", GLOO_SOCKET_IFNAME="missing0"):
                self.mesh(torch.nn.Linear(2, 2), "r", group=dist.group.WORLD)

        with self.assertRaisesRegex(RuntimeError, "(?s)missing0.*set GLOO_SOCKET_IFNAME"):
            self.run_groups(work, groups=1)


if __name__ == "__main__":
    unittest.main()
