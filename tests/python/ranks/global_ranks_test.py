"""Tests local_steps="auto" with replicas of several processes: DDP groups and FSDP2.

With local_steps="auto", replicas train on their own, and merge their updates into a shared *global
model* in the background. `run_groups` runs each replica as a *group* of forked ranks, with a real
daemon. RanksTest has the checks that both kinds share, and `wrap` applies FSDP2 or nothing. A
*consensus* is an exact average of all replicas' weights, as from an all-reduce.
"""

from __future__ import annotations

import math
import multiprocessing
import unittest
from typing import Any, Callable
from unittest import mock

import torch

from meshes import SECONDS_MAX
from ranks.groups import GroupsTest, runs_fsdp2
from ranks.shards_test import shard
from training.streaming_torch_test import whole

from weightmesh._storage.format import read_checkpoint

AUTO = {"local_steps": "auto", "start_step": 0}


def network(seed: int = 1) -> Any:
    torch.manual_seed(seed)
    return torch.nn.Sequential(*(torch.nn.Linear(33, 33) for _ in range(4)))


class RanksTest(GroupsTest):
    def trainer(self, mesh: Any, model: Any) -> Callable[[], float]:
        """Returns a function that takes one step and gives its loss.

        A replica's ranks get equal data.
        """
        optimizer = torch.optim.AdamW(model.parameters(), 3e-3)
        dice = torch.Generator().manual_seed(ord(mesh.replica_name[-1]))

        def step() -> float:
            inputs = torch.randn(32, 33, generator=dice).to(model[0].weight.dtype)
            loss = (model(inputs) - inputs).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            self.clock.seconds += 1
            mesh.step()
            return float(loss.detach())

        return step

    def assert_averages_end_equal(self, wrap: Callable[[Any], Any]) -> None:
        """Checks that a consensus makes a weight average in `state` equal on both replicas."""

        def work(group: int, _: int) -> Any:
            model, average = wrap(network()), wrap(network())
            options = {"group": torch.distributed.group.WORLD, "replicas_min": 2, **AUTO}
            with self.mesh(model, f"r{group}", state={"average": average}, **options) as mesh:
                own = getattr(average[0].weight, "_local_tensor", average[0].weight).data
                before = own.add_(group / 100).sum().item()
                self.assertTrue(mesh.consensus())
            return before, own.sum().item()

        first, second = self.run_groups(work, groups=2)
        for (before, after), (_, other) in zip(first, second):
            self.assertEqual((after, other), (before, before))

    def assert_joins_and_resumes(self, wrap: Callable[[Any], Any]) -> None:
        folder, trains, has_joined = (self.new_folder(), *(multiprocessing.Event() for _ in "ab"))

        def work(group: int, _: int) -> Any:
            model, resumed = wrap(network(group)), wrap(network(2))
            options = {"group": torch.distributed.group.WORLD, **AUTO}
            self.assertTrue(group == 0 or trains.wait(SECONDS_MAX))
            with self.mesh(model, f"r{group}", **options) as mesh:
                step = self.trainer(mesh, model)
                losses = [step() for _ in range(5 if group else 40)]
                self.assertLess(losses[0 if group else -1], 0.8)  # an untrained model has 1
                (has_joined if group else trains).set()
                while not all(mesh._replica.on_all(has_joined.is_set)):
                    step()
                while group == 0 and not mesh.consensus_is_due:
                    step()
                self.assertTrue(mesh.save(folder / "model"))
            options.update(run_id="again", resume=folder / "model", replicas_min=2)
            with self.mesh(resumed, f"r{group}", **options) as again:
                self.assertTrue((again.steps, whole(resumed)) == (mesh.steps, whole(model)))
                self.assertLess(self.trainer(again, resumed)(), 0.8)
                self.assertTrue(again.consensus())
            return whole(model), whole(resumed)

        first, second = self.run_groups(work, groups=2)
        self.assertTrue(first[0] == first[1] == second[0] == second[1])

    def assert_finds_its_job(self, wrap: Callable[[Any], Any]) -> None:
        """The third replica has the file of an older job. At last the first one starts over."""
        folder = self.new_folder()

        def work(group: int, _: int) -> Any:
            def job(run_id: str, replicas: int, stop: int, **options: Any) -> Any:
                model = wrap(network())
                options.update(checkpoint=folder / str(group), group=torch.distributed.group.WORLD)
                options.update(run_id=run_id, replicas_min=replicas, local_steps="auto")
                with self.mesh(model, f"r{group}", **options) as mesh:
                    began, step = (mesh.steps, whole(model)), self.trainer(mesh, model)
                    for _ in mesh.until(stop):
                        step()
                return began, (mesh.steps, whole(model))

            if group == 2:
                job("old", 1, 9)
                has_old.set()
            self.assertTrue(has_old.wait(SECONDS_MAX))
            first = job("first", 2, 3) if group < 2 else None
            resumed, _ = job("second", 3, 4)
            return first, resumed, job("third", 3, 1, start_over=None if group else "anew")[0]

        has_old = multiprocessing.Event()
        results = [each for group in self.run_groups(work, groups=3) for each in group]
        new, stopped = results[0][0]
        self.assertTrue(all(each[1:] == (stopped, new) for each in results))
        kept = {"2.old-step-9", *(f"{group}.second-step-4" for group in range(3))}
        self.assertEqual({path.name for path in folder.glob("*-step-*")}, kept)


class Groups(RanksTest):
    def test_groups_find_their_job_and_start_over(self) -> None:
        self.assert_finds_its_job(lambda model: model)

    def test_ranks_stay_equal_around_checkpoints_and_get_only_what_has_changed(self) -> None:
        folder = self.new_folder()

        def work(group: int, _: int) -> Any:
            model, seen = network().bfloat16(), []
            options = {"checkpoint": folder / f"{group}.pt", "checkpoint_every": 0, **AUTO}
            options.update(group=torch.distributed.group.WORLD, replicas_min=2)
            with self.mesh(model, f"r{group}", **options) as mesh:
                step, ranks = self.trainer(mesh, model), mesh._weights.ranks
                with mock.patch.object(ranks, "broadcast", wraps=ranks.broadcast) as broadcast:
                    for _ in range(30):
                        step()
                        seen.append(whole(model))
                self.assertTrue(mesh.consensus())
            sent = sum(x.numel() for call in broadcast.call_args_list for x in call.args[0])
            self.assertTrue(0 < sent < 0.75 * sum(map(len, seen)), sent)
            return seen

        for first, second in self.run_groups(work, groups=2):
            self.assertTrue(first == second)

    def test_a_group_joins_and_resumes(self) -> None:
        self.assert_joins_and_resumes(lambda model: model)

    def test_a_consensus_makes_an_average_in_the_state_equal(self) -> None:
        self.assert_averages_end_equal(lambda model: model)


@runs_fsdp2
class Shards(RanksTest):
    def test_a_timed_checkpoint_holds_the_global_model(self) -> None:
        folder = self.new_folder()

        def work(group: int, _: int) -> Any:
            model, saved = shard(network()), shard(network(2))
            options = {"checkpoint": folder / str(group), "checkpoint_every": 0, **AUTO}
            with self.mesh(model, f"r{group}", replicas_min=2, **options) as mesh:
                shapes = [tuple(each.reserved[:2]) for each in mesh._weights.describe()]
                self.assertEqual(shapes, [(33, 33), (33, 1)] * 4)
                self.trainer(mesh, model)()  # the last layer is due only in the second step
                read_checkpoint(options["checkpoint"], saved)
                found = [
                    x[3].weight.full_tensor().equal(network()[3].weight) for x in (saved, model)
                ]
                return found, mesh.consensus()

        self.assertEqual(self.run_groups(work, groups=2), [[([True, False], True)] * 2] * 2)

    def test_all_shards_recover_from_nan(self) -> None:
        def work(group: int, _: int) -> Any:
            model = shard(network())
            with self.mesh(model, f"r{group}", replicas_min=2, **AUTO) as mesh:
                step = self.trainer(mesh, model)
                for number in range(50):
                    if (group, number) == (0, 10):
                        model[0].weight.data.mul_(math.nan)
                    loss = step()
                return loss < 0.8, mesh.consensus()

        self.assertEqual(self.run_groups(work, groups=2), [[(True, True)] * 2] * 2)

    def test_shards_find_their_job_and_start_over(self) -> None:
        self.assert_finds_its_job(shard)

    def test_shards_join_and_resume(self) -> None:
        self.assert_joins_and_resumes(shard)

    def test_a_consensus_makes_an_average_in_the_state_equal(self) -> None:
        self.assert_averages_end_equal(shard)


if __name__ == "__main__":
    unittest.main()
