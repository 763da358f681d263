"""Tests Mesh(checkpoint=) with PyTorch: DDP groups, FSDP2, frozen weights and loader workers.

`run_groups` runs each replica as a *group* of two forked ranks, with a real daemon. The ranks must
agree on when to save and end, even if only one of them gets a signal. To *steer* a run is to send
it an operator's requests, here a checkpoint and then a stop.
"""

import multiprocessing
import os
import shutil
import signal
import unittest

import torch
import torch.distributed as dist

from machine import needs
from operators import Operator
from ranks.groups import GroupsTest

from weightmesh._storage.cancellation import Cancellation, Cancelled
from weightmesh._storage.capture import Capture
from weightmesh._storage.entries import Checkpoint, ReplacePolicy
from weightmesh._storage.format import prepare_checkpoint
from weightmesh._checkpoint.saver import SaveReason
from weightmesh._base.model_version import ModelVersion


def new_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(4, 4).requires_grad_(False), torch.nn.Linear(4, 4))


def shard(model):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    fully_shard(model, mesh=init_device_mesh("cpu", (2,)))
    return {}


class KeeperWithTorch(GroupsTest):
    def test_a_cancelled_write_ends_in_order_and_leaves_nothing(self):
        path, cancellation = self.new_folder() / "run.pt", Cancellation(is_possible=True)
        rest = Checkpoint(ModelVersion("run", 1, 1), {})
        write = prepare_checkpoint(path, torch.nn.Linear(4, 4), rest, Capture())
        cancellation.cancel()
        self.assertRaises(Cancelled, write, path, ReplacePolicy(0, cancellation=cancellation))
        self.assertEqual(list(path.parent.iterdir()), [])

    def setUp(self):
        super().setUp()
        self.path = self.new_folder() / "run.pt"

    def check_ranks(self, prepare):
        """One rank gets a signal, the next job breaks its loop, and the third one finishes."""

        def job(run, rank):
            model = new_model()
            options = {"checkpoint": self.path, "checkpoint_frozen": False, **prepare(model)}
            try:
                with self.mesh(model, "r", run_id=run, **options) as mesh:
                    began = mesh.steps
                    for step in mesh.until(8):
                        if (step, rank) == (2, 1):
                            signal.raise_signal(signal.SIGUSR1)
                        mesh.step()
                        if step == 4:
                            break
            except SystemExit as end:
                return began, end.code
            return began, 0

        (ranks,) = self.run_groups(lambda _, rank: [job(run, rank) for run in "abcd"], 1)
        self.assertEqual(ranks, [[(0, 128 + signal.SIGUSR1), (3, 0), (5, 0), (8, 0)]] * 2)

    def check_steering(self, prepare, saves):
        """An operator takes a checkpoint of two replicas, and stops them. All resume from that."""
        operator = Operator(self)

        def job(group, rank, stop):
            model = new_model()
            options = {"checkpoint": self.path, "replicas_min": 2, **prepare(model)}
            mesh = self.mesh(model, f"r{group}", run_id=f"to-{stop}", **options)
            if stop == 0:
                return mesh.steps
            with self.assertRaises(SystemExit) as raised:
                for step in mesh.until(stop):
                    if (group, rank, step) == (0, 0, 3):
                        operator.begin()
                    mesh.step()
            self.assertEqual(raised.exception.code, 80)
            return mesh.steps

        ends = self.run_groups(lambda group, rank: job(group, rank, 10**9), 2)
        saved, stopped = operator.saves()
        step = ends[0][0]
        self.assertEqual([path for _, path in saved], [str(self.path)] * saves)
        self.assertEqual((ends, stopped), ([[step] * 2] * 2, [(step, str(self.path))] * saves))
        self.assertEqual(self.run_groups(lambda group, rank: job(group, rank, 0), 2), ends)

    def test_an_operator_steers_groups(self):
        self.check_steering(lambda _: {"group": dist.group.WORLD}, saves=2)

    @needs("module:torch.distributed.fsdp._fully_shard")
    def test_an_operator_steers_shards(self):
        self.check_steering(shard, saves=4)

    def test_a_group(self):
        self.check_ranks(lambda _: {"group": dist.group.WORLD})
        self.assertEqual(list(torch.load(self.path)["model"]), ["1.weight", "1.bias"])

    @needs("module:torch.distributed.fsdp._fully_shard")
    def test_shards(self):
        self.check_ranks(shard)

    @needs("module:torch.distributed.fsdp._fully_shard")
    def test_shards_that_a_disk_refuses_go_to_the_working_folder_and_are_resumed(self):
        disk, local = self.new_folder(), self.new_folder()

        def job(run, steps, in_last_step=list):
            shard(model := new_model())
            with self.mesh(model, "r", run_id=run, checkpoint=disk / "run.pt") as mesh:
                for step in mesh.until(steps):
                    model[1].bias.data.fill_(step + 1)
                    if step == steps - 1 and dist.get_rank() == 0:
                        in_last_step()
                    mesh.step()
            return mesh.steps, model[1].bias.full_tensor().tolist()

        def work(_, rank):
            os.chdir(local)
            with self.assertRaisesRegex(OSError, "weightmesh-unsaved"):
                job("a", 3, lambda: shutil.rmtree(disk) or disk.touch())
            if rank == 0:
                disk.unlink()
                disk.mkdir()
            return job("b", 0), job("c", 4)

        self.assertEqual(self.run_groups(work, 1), [[((3, [3] * 4), (4, [4] * 4))] * 2])
        self.assertEqual(list(local.iterdir()), [])

    @needs("module:torch.distributed.fsdp._fully_shard")
    @needs("module:fsspec")
    def test_a_group_takes_a_url_and_shards_refuse_it_at_the_start(self):
        def work(*unused):
            model, url, began = new_model(), "memory://runs/run.pt", []
            for run in "ab":
                options = {"run_id": run, "checkpoint_every": 0, "group": dist.group.WORLD}
                with self.mesh(model, "r", checkpoint=url, **options) as mesh:
                    began.append(mesh.steps)
                    for _ in mesh.until(3):
                        mesh.step()
            shard(model)
            for name in "checkpoint", "resume":
                self.assertRaisesRegex(ValueError, "FSDP2", self.mesh, model, "r", **{name: url})
            return began

        self.assertEqual(self.run_groups(work, 1), [[[0, 3]] * 2])

    def test_a_copy_keeps_its_values_and_its_ties(self):
        model = torch.nn.Sequential(*[torch.nn.Linear(4, 4)] * 2)
        with self.mesh(model, "r") as mesh:
            write = mesh._saver.prepare_own(
                self.path, None, SaveReason.REPEATABLE, in_step=False, won_lease=None, goes_on=True
            )
            model[0].bias.data.zero_()
            write(Cancellation())
        found = torch.load(self.path)["model"]
        self.assertTrue(found["0.bias"].all())
        self.assertEqual(found["0.bias"].data_ptr(), found["1.bias"].data_ptr())

    def test_the_signal_kills_the_workers_of_a_data_loader(self):
        def work(*unused):
            mesh = self.mesh(new_model(), "r", checkpoint=self.path)
            loader = torch.utils.data.DataLoader(range(99), num_workers=1)
            with self.assertRaises(SystemExit):
                for step, _ in zip(mesh.until(9), loader):
                    if step == 2:
                        (worker,) = multiprocessing.active_children()
                        signal.raise_signal(signal.SIGUSR1)
                        os.kill(worker.pid, signal.SIGKILL)
                        os.waitid(os.P_PID, worker.pid, os.WEXITED | os.WNOWAIT)
                    mesh.step()

        self.run_groups(work, 1, workers=1)
        self.assertEqual(torch.load(self.path)["step"], 3)


if __name__ == "__main__":
    unittest.main()
