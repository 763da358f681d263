"""FSDP2 under `weightmesh run --ddp`: lost machines, stops, restarts, and larger machines.

Shards stay within a machine, so each machine holds a whole model, and the job must keep one after
any of these events. The machines are real launchers on this host, which run sharded_scripts.py. A
*layout* is a way to shard, such as FSDP2 or HSDP.
"""

import os
import unittest
from unittest import mock

from ddp.ddp_jobs import RESCUED
from ddp.sharded_jobs import SHARDED, ShardedTest
from launcher.launches import eventually


class Faults(ShardedTest):
    def start(self, k, *options, count=2):
        return self.machine(k, "--nproc-per-node=2", *options, SHARDED, "lasts", count=count)

    def test_the_others_outlive_rank_0_and_keep_a_whole_model(self):
        first, *others = (self.start(k, "--keep-going", count=3) for k in range(3))
        self.await_note(first, 0, "round", 3)
        first.kill()
        eventually((self.folder / "disk1" / RESCUED).exists, others[0].__str__)
        (self.folder / "end").touch()
        for launch in others:
            self.assert_ends(launch, 1, "The script's own files lack")
        ((digest, _),) = self.assert_equal_on(range(2, 6), "lasts")
        self.assertEqual(self.saved(f"disk1/{RESCUED}"), digest)
        self.assertEqual([x for x in os.listdir(self.folder / "disk1") if "shard" in x], [])

    def test_a_loss_ends_the_job_with_a_whole_model(self):
        import torch

        first, second = (self.start(k) for k in range(2))
        self.await_note(first, 0, "round", 3)
        first.process.terminate()
        self.assert_ends(second, 1, "(ranks 0 to 1) is lost")
        self.assertEqual(len(torch.load(self.folder / "disk1" / RESCUED)), 6)

    def test_a_stop_writes_the_model_of_all_machines(self):
        import torch

        launches = [self.start(k) for k in range(2)]
        self.await_note(launches[0], 0, "round", 6)
        self.assertIn(RESCUED, self.stop(launches[0]))
        for launch in launches:
            launch.wait()
        first, bias, *rest = torch.load(self.folder / "disk0" / RESCUED).values()
        # Evaluates the script's model by hand. Machine k has trained it to map 3 times the kth unit
        # vector to (-1)**k.
        linear = torch.nn.functional.linear
        outputs = linear(linear((3 * first.T[:2] + bias).tanh(), *rest[:2]), *rest[2:])
        self.assertEqual(outputs.round().tolist(), [[1], [-1]])

    def test_a_machine_returns_and_gets_all_files_of_the_checkpoint(self):
        first, second = (self.start(k, "--max-restarts=3") for k in range(2))
        (self.folder / "save").touch()
        self.await_note(first, 0, "saved", 5)
        second.kill()
        self.await_note(second := self.start(1, "--max-restarts=3"), 3, "resumed")
        (self.folder / "end").touch()
        for launch in first, second:
            self.assert_ends(launch, 0)
        self.assertIn(*self.assert_equal_on(range(4), "resumed"), self.notes(0, "saved"))

    # Eight ranks need over a minute of processor time, on cores that other tests share.
    @mock.patch("launcher.launches.PATIENCE_SECONDS", 600)
    def test_the_layouts_on_machines_of_four_ranks(self):
        self.assert_healthy(self.ddp("--local=2", "--nproc-per-node=4", SHARDED, "layouts"))
        self.assert_layouts_are_right(range(8))


if __name__ == "__main__":
    unittest.main()
