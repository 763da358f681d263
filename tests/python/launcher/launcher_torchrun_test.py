"""Tests `weightmesh run torchrun …`, where the workers of each machine form one replica.

This is not --ddp: the real torchrun starts the workers, and the script creates a Mesh for their
process group. The cases check that signals and an operator's stop get through torchrun to the
workers. In the scripts, `tell` prints an event for the test to read.
"""

import importlib.metadata
import signal
import sys
import unittest

from launcher.jobs import JOB_IS_OVER
from launcher.launcher_job_test import SUPERVISOR
from launcher.launcher_test import FIRST, TOKEN, LauncherTest, python

# Without these, torchrun and gloo meet at the address of the machine's name.
ON_LOOPBACK = {"PET_LOCAL_ADDR": "127.0.0.1", "GLOO_SOCKET_IFNAME": "lo"}
# One worker of DDP. All workers of one torchrun are a replica, which has its own data.
IN_A_GROUP = """
import torch, weightmesh
torch.distributed.init_process_group("gloo")
torch.manual_seed(int(os.environ["SEED"]) + torch.distributed.get_rank())
layer = torch.nn.Linear(100, 1)
model = torch.nn.parallel.DistributedDataParallel(layer)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with weightmesh.Mesh(model, group=torch.distributed.group.WORLD, round_deadline_ms=60_000) as mesh:
    for step in mesh.until(10):
        optimizer.zero_grad()
        (model(torch.randn(8, 100) / 10) - 100 * torch.rand(1)).square().mean().backward()
        optimizer.step()
        mesh.step()
    tell("end", agreed=mesh.consensus(), weight=layer.bias.item(), run_id=mesh.run_id)
torch.distributed.destroy_process_group()
"""
WITH_CHECKPOINT = """
import torch, weightmesh
torch.distributed.init_process_group("gloo")
mesh = weightmesh.Mesh(torch.nn.Linear(9, 1), group=torch.distributed.group.WORLD, checkpoint="run")
began = mesh.steps
for step in mesh.until(10**9):
    mesh.step()
    if step == began:
        tell("trains")
"""


class Torchrun(LauncherTest):
    def torchrun(self):
        torchrun = sys.executable, "-m", "torch.distributed.run", "--standalone"
        if importlib.metadata.version("torch").startswith("1."):
            # Its --standalone has a fixed port, and its default for output fails in Python 3.11.
            own_port = "--rdzv_backend=c10d", "--rdzv_endpoint=localhost:0"
            torchrun = *torchrun[:-1], *own_port, "--redirects=2", "--tee=2"
        return torchrun

    def test_slurms_warning_reaches_the_workers_and_spares_torchrun(self):
        words = *self.torchrun(), "--nproc_per_node=2", "--no_python", *python(WITH_CHECKPOINT)
        for before in [], ["-c", SUPERVISOR]:
            options = {"cwd": self.new_folder(), "before": before, **ON_LOOPBACK}
            launch = self.launch("--max-restarts=1", *words, **options)
            launch.events("trains", 2)
            launch.process.send_signal(signal.SIGUSR1)
            self.assertEqual(launch.says("the trainer (.*)\n")[1], "has ended with exit code 1")
            self.assertEqual(launch.wait(), 1)
            self.assertTrue((options["cwd"] / "run").exists(), launch)

    def test_an_operators_stop_ends_torchrun_for_good(self):
        words = *self.torchrun(), "--max_restarts=3", "--nproc_per_node=2", "--no_python"
        words += python(WITH_CHECKPOINT)
        options = {"cwd": self.folder, "WEIGHTMESH_RUN_ID": self.folder.name, **ON_LOOPBACK}
        launch = self.launch("--max-restarts=1", *words, **options)
        launch.events("trains", 2)
        self.assert_ends(self.weightmesh("stop", f"--run={self.folder.name}"), 0)
        self.assertEqual(launch.wait(), JOB_IS_OVER, launch)
        self.assertEqual(len(launch.events("trains")), 2)
        self.assertTrue((self.folder / "run").exists(), launch)

    def test_ctrl_c_reaches_the_workers_and_they_save(self):
        words = *self.torchrun(), "--nproc_per_node=2", "--no_python", *python(WITH_CHECKPOINT)
        launch = self.launch(*words, cwd=self.folder, **ON_LOOPBACK)
        launch.events("trains", 2)
        launch.process.send_signal(signal.SIGINT)
        launch.says("saved the model of step")
        self.assertNotEqual(launch.wait(), 0)

    def test_workers_without_a_mesh_are_told_so(self):
        launch = self.launch(
            *self.torchrun(), "--nproc_per_node=2", "--no_python", "true", **ON_LOOPBACK
        )
        self.assert_ends(launch, 0, "has shared nothing")

    def test_torchrun_makes_one_replica_of_its_workers_on_each_machine(self):
        torchrun = self.torchrun()
        words = "--nproc_per_node=2", "--no_python", *python(IN_A_GROUP)
        first = self.launch(
            *FIRST, *torchrun, *words, WEIGHTMESH_TOKEN=TOKEN, SEED="0", **ON_LOOPBACK
        )
        member = first.says(r"--join (\S+) ")[1]
        second = self.launch(f"--join={TOKEN}@{member}", *torchrun, *words, SEED="2", **ON_LOOPBACK)
        ends = []
        for launch in (first, second):
            self.assert_ends(launch, 0, "training begins")
            self.assertNotIn("has shared nothing", launch.errors())
            ends += launch.events("end", 2)
        self.assertTrue(ends[0]["agreed"] and ends[0]["weight"] > 10, ends)
        self.assertEqual(ends, [ends[0]] * 4)


if __name__ == "__main__":
    unittest.main()
