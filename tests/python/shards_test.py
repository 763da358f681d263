"""Models under FSDP2: each rank exchanges its shard. Left out where PyTorch has no FSDP2."""
import multiprocessing
import unittest
from unittest import mock

try:
    import torch
    import torch._dynamo  # takes seconds, so do it once before the forks
    import torch.distributed as dist
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
except ImportError:
    raise SystemExit(77)  # left out

from groups import GroupsTest

from weightmesh._replica import Result

PATIENT = dict(round_deadline_ms=20_000)


def network(seed):
    """Two ranks get unequal parts of 5 rows, and the second rank gets nothing of 1 row."""
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(5, 5), torch.nn.BatchNorm1d(5), torch.nn.Linear(5, 5)]
    model = torch.nn.Sequential(*layers, torch.nn.Linear(5, 1))
    model[2].weight = model[0].weight
    return model


def shard(model):
    return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))


def whole(model):
    values = [value for value in model.state_dict().values() if value.is_floating_point()]
    values = [value.full_tensor() if hasattr(value, "full_tensor") else value for value in values]
    return torch.cat([value.flatten() for value in values]).tolist()


class Shards(GroupsTest):
    def assert_trains_like_whole_models(self, **options):
        def work(group, rank):
            model = shard(network(1)) if dist.is_initialized() else network(1)
            optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
            with self.mesh(model, f"r{group}", replicas_min=2, **options, **PATIENT) as mesh:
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
                with self.mesh(model, "first", **options, **PATIENT) as mesh:
                    if rank == 1:  # as after a consensus that took longer in this run
                        mesh._weights.load()
                        for _ in range(7):
                            mesh._replica._shard.exchange()
                    mesh.consensus()
                    trains.set()
                    return run(mesh, lambda _: mesh._replica.common(not is_done.is_set()))
            trains.wait(60)
            try:
                with self.mesh(model, "late", **options, **PATIENT) as mesh:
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
                    exchange=lambda: Result(False),
                    join_again=lambda *_: Result(False),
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

    def test_shards_that_joined_with_the_offsets_from_before_a_consensus_join_again(self):
        def work(group, rank):
            with self.mesh(shard(network(group)), f"r{group}", replicas_min=2, **PATIENT) as mesh:
                mesh.step()
                if group == 0:
                    while mesh._replica.common(not is_done.is_set()):
                        mesh.step()
                    return None
                try:
                    mesh._replica._has_joined = True
                    mesh._replica._offset += rank
                    mesh._replica.fetch()
                    return mesh._replica.status, mesh.step().rejoined, mesh.status
                finally:
                    is_done.set()

        is_done = multiprocessing.Event()
        self.assertEqual(self.run_groups(work, groups=2)[1], [("alone", True, "training")] * 2)

    def test_shards_with_copies_are_refused(self):
        def work(group, rank):
            devices = init_device_mesh("cpu", (2, 1), mesh_dim_names=("copies", "shards"))
            with self.assertRaisesRegex(ValueError, "HSDP"):
                self.mesh(fully_shard(network(1), mesh=devices), "r")

        self.run_groups(work, groups=1)


if __name__ == "__main__":
    unittest.main()
