"""Models under FSDP2: each rank exchanges its shard."""
import multiprocessing
import unittest
from unittest import mock

import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

from ranks.groups import GroupsTest, runs_fsdp2, steps_with_messages
from training.streaming_torch_test import STREAMS, train, whole
from training.streaming_torch_test import network as deep_network

from weightmesh._native.result import Result


def network(seed):
    """Two ranks get unequal parts of 5 rows, and the second rank gets nothing of 1 row."""
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(5, 5), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 5)]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(5, 1))
    model[2].weight = model[0].weight
    return model


def shard(model):
    return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


@runs_fsdp2
class Shards(GroupsTest):
    def assert_trains_like_whole_models(self, **options):
        def work(group, rank):
            model = shard(network(1)) if dist.is_initialized() else network(1)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with self.mesh(model, f"r{group}", replicas_min=2, **options) as mesh:
                torch.manual_seed(group)
                for _ in range(7):
                    optimizer.zero_grad()
                    model(torch.randn(16, 5)).square().mean().backward()
                    optimizer.step()
                    with torch.no_grad():
                        model(torch.randn(16, 5))  # leaves gathered parameters in the model
                    mesh.step()
                self.assertTrue(mesh.consensus())
            return whole(model)

        expected = self.run_groups(work, groups=2, workers=1)
        for ranks, (wanted,) in zip(self.run_groups(work, groups=2), expected):
            for found in ranks:
                torch.testing.assert_close(found, wanted, atol=1e-5, rtol=0)

    def test_shards_train_like_whole_models(self):
        self.assert_trains_like_whole_models()

    def test_with_local_steps_too(self):
        self.assert_trains_like_whole_models(local_steps=2, local_steps_from=2)

    def test_all_shards_take_the_initial_weights_of_one_group(self):
        def work(group, rank):
            found = []
            for run_id in "abcd":  # each run has another order of founders
                model = shard(network(group))
                with self.mesh(model, f"r{group}", replicas_min=2, run_id=run_id):
                    found.append(whole(model))
            return found

        groups = self.run_groups(work, groups=2)
        self.assertEqual(groups[0], groups[1])
        for found in groups[0][0]:
            self.assertIn(found, [whole(network(0)), whole(network(1))])

    def test_all_shards_resume_from_the_own_weights_of_one_group(self):
        folder = self.new_folder()

        def work(group, rank):
            options = {"replicas_min": 2, "resume": f"{folder}/{group}"}
            model, resumed = shard(network(group)), shard(network(2))
            with self.mesh(model, f"r{group}", init="own", **options) as mesh:
                mesh.step()
                for value in model.parameters():
                    value.data.add_(group)
                mesh.save(options["resume"], average=False)
            with self.mesh(resumed, f"r{group}", run_id="again", **options) as mesh:
                return whole(model), (mesh.steps, whole(resumed))

        (first, _), (second, _) = self.run_groups(work, groups=2)
        self.assertNotEqual(first[0], second[0])
        self.assertEqual(first[1], second[1])
        self.assertIn(first[1], [(1, first[0]), (1, second[0])])

    def beside_a_running_group(self, late, **options):
        """Runs late(mesh, model, rank) in a group that joins. Then both groups must be in step."""
        trains, is_done = multiprocessing.Event(), multiprocessing.Event()

        def run(mesh, goes_on):
            seen = {}
            while goes_on(seen):
                done = mesh.step()
                if done.round:
                    seen[done.round] = mesh.steps, done.segments - done.arrived
            return seen

        def work(group, rank):
            model = shard(network(group))
            if group == 0:
                with self.mesh(model, "first", **options) as mesh:
                    if rank == 1:  # as after a consensus that took longer in this run
                        mesh._weights.load()
                        for _ in range(7):
                            mesh._replica._shard.exchange(Result(True))
                    mesh.consensus()
                    trains.set()
                    return run(mesh, lambda _: mesh._replica.on_all(lambda: not is_done.is_set())[0])
            trains.wait(60)
            try:
                with self.mesh(model, "late", **options) as mesh:
                    late(mesh, model, rank)
                    self.assertEqual(whole(model), whole(network(0)))
                    return run(mesh, lambda seen: len(seen) < 10)
            finally:
                is_done.set()

        (first, _), ranks = self.run_groups(work, groups=2)
        self.assertEqual(ranks[0], ranks[1])
        for round, found in ranks[0].items():
            self.assertEqual(found, (first[round][0], 0))

    def test_all_shards_join_in_the_same_step(self):
        self.beside_a_running_group(lambda *_: None, local_steps=3, local_steps_from=5)

    def test_if_one_shard_loses_its_run_all_come_back_or_none(self):
        def late(mesh, model, rank):
            with torch.no_grad():
                lost = mock.patch.multiple(
                    mesh._replica._shard,
                    exchange=lambda _, status: Result(False),
                    come_back=lambda *_: Result(False),
                )
                if rank == 1:
                    lost.start()
                mesh.step()
                self.assertEqual(mesh.status, "alone")
                for value in model.parameters():
                    value.add_(1)
                alone = whole(model)
                mesh._replica._retry_at = 0
                mesh.step()  # only shard 0 can join
                self.assertEqual((mesh.status, whole(model)), ("alone", alone))
                lost.stop()
                mesh._replica._retry_at = 0
                self.assertTrue(mesh.step().rejoined)

        self.beside_a_running_group(late)

    def test_a_group_that_joins_gets_frozen_shards_and_the_sharded_optimizer(self):
        trains, is_done = multiprocessing.Event(), multiprocessing.Event()

        def work(group, rank):
            model = network(group)
            model[3].requires_grad_(False)
            model = shard(model)
            adam = torch.optim.Adam([p for p in model.parameters() if p.requires_grad], lr=0)
            if group == 1:
                trains.wait(60)
            else:
                model(torch.randn(16, 5)).square().mean().backward()
                adam.step()
            with self.mesh(model, f"r{group}", state={"adam": adam}) as mesh:
                trains.set()
                while group == 0 and mesh._replica.on_all(lambda: not is_done.is_set())[0]:
                    mesh.step()
                is_done.set()
            moments = [state["exp_avg"].full_tensor().tolist() for state in adam.state.values()]
            return whole(model), moments

        (first, _), late = self.run_groups(work, groups=2)
        self.assertEqual(len(first[1]), 5)
        self.assertEqual(late, [first] * 2)

    def test_the_ranks_talk_only_in_exchanges_and_hear_of_a_stop_in_one_step(self):
        def work(group, rank):
            options = {"replicas_min": 2, "local_steps": 5, "local_steps_from": 0}
            with self.mesh(shard(network(1)), f"r{group}", **options) as mesh:
                if (group, rank) == (0, 1):
                    mesh.request_stop()
                early = steps_with_messages(mesh, 4), mesh.should_stop
                return early, steps_with_messages(mesh, 6), mesh.should_stop

        self.assertEqual(self.run_groups(work, groups=2), [[(([], False), [5, 10], True)] * 2] * 2)

    def test_all_shards_take_the_best_model_by_the_score_of_rank_0(self):
        def work(group, rank):
            model = shard(network(1))
            with self.mesh(model, f"r{group}", replicas_min=2) as mesh:
                mesh.consensus()
                for value in model.parameters():
                    value.data.fill_(group)
                mesh.take_best(float(group != rank))
                return mesh.best_score, model[0].weight.full_tensor().unique().tolist()

        self.assertEqual(self.run_groups(work, groups=2), [[(1, [1])] * 2] * 2)

    def test_shards_with_copies_are_refused(self):
        def work(group, rank):
            devices = init_device_mesh("cpu", (2, 1), mesh_dim_names=("copies", "shards"))
            with self.assertRaisesRegex(ValueError, "HSDP"):
                self.mesh(fully_shard(network(1), mesh=devices), "r")

        self.run_groups(work, groups=1)


@runs_fsdp2
class Fragments(GroupsTest):
    def test_shards_stream_and_agree(self):
        def work(group, _rank):
            model = shard(deep_network(group))
            with self.mesh(model, f"r{group}", replicas_min=2, **STREAMS) as mesh:
                self.assertEqual(whole(model), whole(deep_network(0)))
                train(mesh, model, 40, group)
                trained = whole(model)
                self.assertTrue(mesh.consensus())
            return trained, whole(model)

        ((one, agreed), _), ((other, agreed_too), _) = self.run_groups(work, groups=2)
        self.assertNotEqual(one, other)
        torch.testing.assert_close(agreed, agreed_too, atol=1e-6, rtol=0)

    def test_all_shards_join_exactly_and_in_step(self):
        trains, is_done = multiprocessing.Event(), multiprocessing.Event()

        def run(mesh, goes_on):
            seen = {}
            while goes_on(seen):
                done = mesh.step()
                if done.round:
                    seen[done.round] = mesh.steps, done.segments - done.arrived
            return seen

        def work(group, _rank):
            model = shard(deep_network(group))
            if group == 0:
                with self.mesh(model, "first", **STREAMS) as mesh:
                    trains.set()
                    return run(mesh, lambda _: not mesh._replica.on_all(is_done.is_set)[0])
            trains.wait(60)
            try:
                with self.mesh(model, "late", **STREAMS) as mesh:
                    self.assertEqual(whole(model), whole(deep_network(0)))
                    return run(mesh, lambda seen: len(seen) < 10)
            finally:
                is_done.set()

        (first, _), ranks = self.run_groups(work, groups=2)
        self.assertEqual(ranks[0], ranks[1])
        for number, found in list(ranks[0].items())[1:]:
            self.assertEqual(found, (first[number][0], 0))


if __name__ == "__main__":
    unittest.main()
