"""`weightmesh run --ddp` with PyTorch's NCCL process group, on the mock NCCL or on real GPUs.

ONLY_SCRIPTS="amp hooks" selects functions of nccl_scripts.py.

Each script there uses one feature, such as AMP or FSDP2. It runs on two machines, which are real
processes on this host, and records its results as *notes*. All ranks must end with one model that
has learned every rank's data, and the job must print no warning.
"""

import os
import sys
import unittest
from unittest import mock

from ddp.ddp_jobs import NEWS, PLAIN, DdpTest
from ddp.differential.generator import SHARDED_SEEDS, generate
from ddp.differential.runner import FIRST_SEED, assert_all_pass
from launcher.launches import Launch
from weightmesh.launcher.host import gpus

SCRIPTS = PLAIN.with_name("nccl_scripts.py")
IS_MOCK = "gpu_double_nccl" in os.environ.get("LD_PRELOAD", "")
GPUS = gpus.visible(os.environ)
TRAININGS = (
    *("amp", "hooks", "two_models", "saves_on_cpu", "local_group", "mesh_alone", "mesh_2d"),
    *("evaluates_alone", "evaluates_first", "evaluates_alone_large", "evaluates_alone_gloo"),
    *("fully_sharded", "hybrid_sharded", "half_precision", "interface"),
)
SELF_CHECKING = "local_shards", "bound_device", "filled_from_meta"
# A weight ends with an error of about 1 if the data of its rank were not learned.
# The final average alone leaves 0.5, so this bound also needs background syncs.
ERROR_MAX = 0.3
# In a run of a short known length, a step waits for a late sync. Without that option, a busy
# machine may finish a script's few steps with a single sync.
SHORT_RUN = "--steps=64"


def selected(*names):
    return os.environ.get("ONLY_SCRIPTS", "").split() or names


class NcclTest(DdpTest):
    def setUp(self):
        super().setUp()
        self.assertTrue(GPUS, "there is no GPU: use tests/gpu_double/with_pytorch.sh BUILD --nccl")

    def environment(self, **variables):
        environment = super().environment(**variables)
        environment["PYTHONPATH"] += f":{SCRIPTS.parents[1]}"
        return environment

    def assert_job_is_right(self, local_size, names):
        """Runs two machines. They share the GPUs if there are too few."""
        local_size = min(local_size, len(GPUS))
        command = [sys.executable, SCRIPTS, *names]
        if len(GPUS) < 2 * local_size:
            command = ["env", f"CUDA_VISIBLE_DEVICES={','.join(GPUS)}", *command]
        launch = self.ddp("--local=2", f"--nproc-per-node={local_size}", SHORT_RUN, *command)
        self.assert_results(launch, range(2 * local_size), names)
        self.assert_ends(launch, 0)
        lines = [x for x in launch.errors().splitlines() if not x.startswith("weightmesh: GPUs (")]
        self.assertFalse([x for x in lines if not NEWS.search(x)], "the job has printed warnings")
        self.assertEqual(launch.errors().count("SyncBatchNorm uses"), "sync_batch_norm" in names)

    def assert_results(self, launch, ranks, names):
        for count, name in enumerate(names, 1):
            for rank in ranks:
                self.await_note(launch, rank, "ended", count)
            with self.subTest(name):
                self.assert_result(ranks, name)

    def assert_result(self, ranks, name):
        if name == "plain":
            for event in "collectives", "first", "common", "last":
                self.assert_equal_on(ranks, event)
            self.assertLess(self.notes(0, "loss")[0], 0.01)
        elif name == "captures_graph":
            (refusal,) = self.assert_equal_on(ranks, "refusal")
            self.assertIn("cannot run this script", refusal)
            self.assertIn("CUDA graph", refusal)
        elif name not in (*SELF_CHECKING, "interface"):  # These check their own results.
            (model,) = self.assert_equal_on(ranks, name)
            self.assertLess(model["error"], ERROR_MAX)
            if name == "saves_on_cpu":
                self.assertEqual(self.notes(0, "saved"), [model["checksum"]])


class TwoRanks(NcclTest):
    def test_two_machines_of_two_ranks(self):
        self.assert_job_is_right(
            2, selected("plain", *TRAININGS, *SELF_CHECKING, "sync_batch_norm", "captures_graph")
        )


class FourRanks(NcclTest):
    @unittest.skipIf(len(GPUS) < 4, "a machine needs two shards, each on two GPUs")
    @mock.patch("launcher.launches.PATIENCE_SECONDS", 900)
    def test_fsdp2_with_tensor_parallelism(self):
        self.assert_job_is_right(4, ["tensor_parallel"])


class EightRanks(NcclTest):
    # On two cores, 16 ranks need minutes to import PyTorch.
    @mock.patch("launcher.launches.PATIENCE_SECONDS", 900)
    @mock.patch.dict(os.environ, TIMEOUT_SECONDS="300")
    def test_two_machines_of_eight_ranks(self):
        self.assert_job_is_right(8, selected(*TRAININGS, "local_shards", "captures_graph"))


class Generated(unittest.TestCase):
    @unittest.skipIf(len(GPUS) < 4, "real DDP needs a GPU for each of four ranks")
    @mock.patch.dict(os.environ, DEVICE="cuda")
    def test_a_script_of_each_sharded_layout(self):
        scripts = (generate(SHARDED_SEEDS + FIRST_SEED + k) for k in range(200))
        fitting = [
            x for x in scripts if (x.machines, x.ranks) == (2, 2) and x.has("outcome", "right")
        ]
        assert_all_pass(self, list({dict(x.patterns)["layout"]: x for x in fitting}.values()))


class Torchrun(NcclTest):
    """Checks the scripts and the mock NCCL, without weightmesh."""

    def torchrun(self, size, *names):
        command = [sys.executable, "-m", "torch.distributed.run", f"--nproc-per-node={size}"]
        command += ["--master-addr=127.0.0.1", f"--master-port={self.port}", SCRIPTS, *names]
        environment = self.environment(NOTES=str(self.folder), GLOO_SOCKET_IFNAME="lo")
        launch = Launch(self.folder, command, env=environment, cwd=self.folder)
        self.addCleanup(launch.kill)
        return launch

    def test_the_scripts_are_right(self):
        size, names = min(2, len(GPUS)), selected(*TRAININGS, "local_shards")
        self.assert_results(launch := self.torchrun(size, *names), range(size), names)
        self.assert_ends(launch, 0)

    @unittest.skipUnless(IS_MOCK, "the real NCCL may hang")
    def test_different_calls_fail(self):
        launch = self.torchrun(2, "different_calls")
        self.assertNotEqual(launch.wait(), 0)
        self.assertIn("mock NCCL: the ranks make different calls", launch.errors())


if __name__ == "__main__":
    unittest.main()
