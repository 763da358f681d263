"""Tests local steps with fragments under PyTorch: half precision, checkpoints and DDP groups.

Each sync then covers only one *fragment* of the model, which is *in flight* while training goes on.
So only that part should be converted to float32 or sent between ranks. `run_groups` runs each
replica as a *group* of forked ranks, with a real daemon.
"""

import unittest
from unittest import mock

import torch
import torch.distributed as dist

from ranks.groups import GroupsTest

from weightmesh._model import copies as _copies

STREAMS = {"local_steps": 16, "fragments": 8, "local_steps_from": 0, "wire": "mod8"}


def network(seed=1):
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(16, 16) for _ in range(8)]
    return torch.nn.Sequential(*layers, torch.nn.BatchNorm1d(16))


def whole(model):
    values = [value for value in model.state_dict().values() if value.is_floating_point()]
    values = [value.full_tensor() if hasattr(value, "full_tensor") else value for value in values]
    return torch.cat([value.flatten() for value in values]).tolist()


def train(mesh, model, stop, seed):
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
    numbers = torch.Generator().manual_seed(seed)
    for _ in range(stop):
        optimizer.zero_grad()
        model(torch.randn(8, 16, generator=numbers))[:, 0].abs().mean().backward()
        optimizer.step()
        mesh.step()


class Modules(GroupsTest):
    def test_only_the_elements_of_a_fragment_are_converted(self):
        def work(group, _rank):
            model = network().bfloat16()
            with self.mesh(model, f"r{group}", replicas_min=2, **STREAMS) as mesh:
                with torch.no_grad():
                    for value in model.parameters():
                        value.fill_(group)
                mesh._training.is_replaced = True
                for _ in range(4):
                    mesh.step()
                load = mock.patch.object(_copies, "_load_rounded", wraps=_copies._load_rounded)
                with load as loads:
                    for _ in range(16):
                        mesh.step()
                for _ in range(580):
                    mesh.step()
                means = [value.float().mean().item() for value in model.parameters()]
            return sum(len(call.args[0]) for call in loads.call_args_list), means

        ((loads, one),), ((_, other),) = self.run_groups(work, groups=2, workers=1)
        # Once to send each weight, and once to average it.
        self.assertEqual(loads, 2 * len(whole(network())))
        torch.testing.assert_close(one, other, atol=0.01, rtol=0)

    def test_a_checkpoint_replaces_the_fragment_in_flight_too(self):
        def work(group, _rank):
            model = network()
            with self.mesh(model, f"r{group}", replicas_min=2, **STREAMS) as mesh:
                train(mesh, model, 81, group)
                model.load_state_dict(network(2).state_dict())
                for _ in range(50):
                    mesh.step()
                found = whole(model)
            return found

        for (found,) in self.run_groups(work, groups=2, workers=1):
            self.assertEqual(found, whole(network(2)))


class Groups(GroupsTest):
    def test_the_ranks_stay_equal_and_rank_0_sends_only_fragments(self):
        def work(group, rank):
            model = torch.nn.parallel.DistributedDataParallel(network(group))
            options = {"replicas_min": 2, "group": dist.group.WORLD, **STREAMS}
            sizes = []

            def count(tensors):
                if tensors:
                    sizes.append(sum(value.numel() for value in tensors))
                broadcast(tensors)

            with self.mesh(model, f"r{group}", **options) as mesh:
                broadcast, mesh._weights.ranks.broadcast = mesh._weights.ranks.broadcast, count
                train(mesh, model, 40, 2 * group + rank)
                trained = [value.tolist() for value in model.parameters()], sizes[:]
                self.assertTrue(mesh.consensus())
            return trained, whole(model)

        groups = self.run_groups(work, groups=2)
        for first, second in groups:
            self.assertEqual(first, second)
            self.assertEqual(first[0][1], [len(first[1]) // 8] * 19)
        self.assertNotEqual(groups[0][0][0], groups[1][0][0])
        torch.testing.assert_close(groups[0][0][1], groups[1][0][1], atol=1e-6, rtol=0)


if __name__ == "__main__":
    unittest.main()
