"""Tests that ranks listen only on loopback, and that what is written for them stays private.

It covers `weightmesh run --ddp` and `--ranks`, whose process groups never leave their machine.
"""

import os
import unittest
from types import SimpleNamespace

import torch

from checkpoint.privacy_test import mode
from ddp.ddp_jobs import RESCUED, DdpTest
from launcher.launcher_test import python
from machine import needs

from weightmesh._storage.cancellation import Cancellation
from weightmesh._ranks.ranks import Ranks
from weightmesh.ddp.files.rescue_file import RescueFile
from weightmesh.integrations._saving import save_with_lightning

LOOPBACK = "0100007F"  # as /proc/net/tcp shows it
# Reports the addresses on which this process listens, with each of two process groups in a row.
LISTENS = """
import glob, torch.distributed as dist
for _ in range(2):
    dist.init_process_group("gloo")
    dist.barrier()
    own = {os.path.realpath(link).rpartition("/")[2] for link in glob.glob("/proc/self/fd/*")}
    rows = [line.split() for name in glob.glob("/proc/net/tcp*") for line in open(name)]
    hosts = [row[1].split(":")[0] for row in rows if row[3] == "0A" and f"socket:[{row[9]}]" in own]
    tell("listens", hosts=hosts, nccl=os.environ["NCCL_SOCKET_IFNAME"])
    dist.barrier()
    dist.destroy_process_group()
"""
SAVES = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
if sys.argv[1] == "resume":
    model.load_state_dict(torch.load("out/last/model.pt"))
for _ in range(2):
    model(torch.ones(2)).sum().backward()
    optimizer.step()
if dist.get_rank() == 0 and sys.argv[1] != "resume":
    os.makedirs("out/last")
    torch.save(model.state_dict(), "out/last/model.pt")
dist.destroy_process_group()
"""


class Ports(DdpTest):
    def test_ranks_listen_only_on_loopback_whatever_the_cluster_has_set(self) -> None:
        cluster = {"GLOO_SOCKET_IFNAME": "eth9", "NCCL_SOCKET_IFNAME": "eth9"}
        once = LISTENS.replace("range(2)", "range(1)")
        for options in ("--ranks", "--local=2"), ("--ddp", "--nproc-per-node=2"):
            with self.subTest(options):
                launch = self.launch(*options, *python(once), **cluster)
                self.assert_ends(launch, 0)
                for each in launch.events("listens", 2):
                    self.assertEqual((set(each["hosts"]), each["nccl"]), ({LOOPBACK}, "lo"))

    def test_so_does_the_store_of_a_second_process_group(self) -> None:
        launch = self.launch("--ranks", *python(LISTENS), NCCL_SOCKET_IFNAME="lo")
        self.assert_ends(launch, 0)
        for each in launch.events("listens", 2):
            self.assertEqual(set(each["hosts"]), {LOOPBACK})


class Files(DdpTest):
    def setUp(self) -> None:
        super().setUp()
        self.addCleanup(os.umask, os.umask(0o022))

    def test_another_machine_gets_the_modes_with_its_copy(self) -> None:
        def run(argument: str) -> None:
            for launch in [self.machine(k, *python(SAVES), argument, count=2) for k in range(2)]:
                self.assert_ends(launch, 0)

        run("begin")
        modes = {"out": "750", "out/last": "700", "out/last/model.pt": "600"}
        for name, wanted in modes.items():
            (self.folder / "disk0" / name).chmod(int(wanted, 8))
        run("resume")
        self.assertEqual({name: mode(self.folder / "disk1" / name) for name in modes}, modes)

    def test_the_emergency_file_is_private_until_the_user_opens_it(self) -> None:
        path = self.folder / RESCUED
        file = RescueFile(path)
        file.write({"weight": torch.ones(1)}, 1, Cancellation())
        self.assertEqual(mode(path), "600")
        path.chmod(0o640)
        file.write({"weight": torch.ones(1)}, 2, Cancellation())
        self.assertEqual(mode(path), "640")

    @needs("module:lightning")
    def test_a_checkpoint_of_lightning_keeps_its_mode(self) -> None:
        from lightning.pytorch.strategies import SingleDeviceStrategy

        strategy, path = SingleDeviceStrategy(), self.new_folder() / "last.ckpt"
        trainer = SimpleNamespace(strategy=strategy, is_global_zero=True)
        trainer.save_checkpoint = lambda name: strategy.save_checkpoint({"step": 2}, name)
        path.touch(0o600)
        save_with_lightning(trainer, Ranks(), str(path))
        self.assertEqual((mode(path), torch.load(path)), ("600", {"step": 2}))
        self.assertEqual(list(path.parent.iterdir()), [path])


if __name__ == "__main__":
    unittest.main()
