"""`weightmesh check` on the mocks of CUDA and NCCL: it passes, and fails if a part is broken.

CMakeLists.txt gives this test the mocks, and a UCX that moves GPU memory.

The command diagnoses a machine's GPUs and network for a user. These tests inject one fault at a
time, such as a kernel with wrong results, and check that the right row of the report fails.
"""

import os
import pathlib
import re
import unittest
from unittest import mock

import gpus  # noqa: F401
from check.checks import CheckTest
from launcher.launcher_test import TOKEN

from weightmesh._model import devices
from weightmesh.check import gpu
from weightmesh.check.context import Context
from weightmesh.check.groups import Settings
from weightmesh.check.results import read_report

TESTS = pathlib.Path(__file__).resolve().parents[1]
# A sitecustomize.py that gives the command's worker processes the mock's PyTorch operators.
SITE = """
import runpy, sys
if any("weightmesh.check" in each for each in sys.orig_argv[:3]):
    after_import = runpy.run_path({imports!r})["after_import"]
    after_import("torch", lambda _: __import__("torch_on_double"))
"""


class GpuTest(CheckTest):
    def environment(self, **variables):
        environment = super().environment(**{"CUDA_VISIBLE_DEVICES": "0", **variables})
        imports = f"{environment['PYTHONPATH']}/weightmesh/ddp/base/imports.py"
        (self.folder / "sitecustomize.py").write_text(SITE.format(imports=imports))
        environment["PYTHONPATH"] += f":{self.folder}:{TESTS}"
        return environment


class Healthy(GpuTest):
    # The mock is slow on busy cores. The test waits so long that the command's own deadline comes
    # first, and names what hangs.
    @mock.patch("launcher.launches.PATIENCE_SECONDS", 540)
    def test_all_that_one_machine_has_passes(self):
        launch = self.start("machine kernels memory ddp", seconds=500, CUDA_VISIBLE_DEVICES="0,1")
        rows = self.rows(launch, code=0)
        self.assertRegex(rows["GPU kernels"], r"^ok: .* on 2 GPUs; a round of \d+ MB takes")
        self.assertRegex(rows["shared GPU memory"], "^ok: exact mean")
        self.assertRegex(rows["--ddp on NCCL"], "^ok: 2 simulated machines of 2 ranks")
        self.assertRegex(launch.output(), r"GPU +2 x .*sm_90.*for CUDA \d")
        self.assertRegex(launch.output(), r"PyTorch +\d.*CUDA \d.*NCCL \d")


class BrokenKernels(CheckTest):
    """The check runs in this process, which spares an import of PyTorch for each kernel."""

    def result_with(self, **settings):
        variables = {f"WEIGHTMESH_GPU_DOUBLE_{name}": value for name, value in settings.items()}
        parent = self.new_folder()
        Settings(TOKEN, []).write(parent)
        folder = parent / "kernels"
        folder.mkdir()
        devices._find_obstacle.cache_clear()
        one_gpu = mock.patch("torch.cuda.device_count", lambda: 1)
        with one_gpu, mock.patch.dict(os.environ, self.environment(**variables)):
            gpu.check_kernels(Context(folder))
        (result,) = read_report(folder / "results").results
        return f"{result.outcome}: {result.detail}"

    def test_each_wrong_kernel(self):
        source = (TESTS.parents[1] / "client/src/gpu/gpu.cc").read_text()
        names = set(re.findall(r'{"(weightmesh_\w+)", &kernels_', source))
        # These two only feed warnings and guards, and change no healthy weights.
        for name in sorted(names - {"weightmesh_find_non_finite", "weightmesh_stream_sample"}):
            with self.subTest(name):
                self.assertRegex(self.result_with(BROKEN=name), "^FAILED")
        self.assertRegex(self.result_with(), "^ok")

    def test_a_driver_that_is_too_old_for_the_kernels(self):
        self.assertRegex(self.result_with(DRIVER="11080"), "^FAILED: .*update the driver")


class Broken(GpuTest):
    def test_memory_that_cannot_be_imported(self):
        launch = self.start(
            "memory", WEIGHTMESH_GPU_DOUBLE_FAULTS="cuMemImportFromShareableHandle:1=1"
        )
        self.assertRegex(
            self.rows(launch, code=1)["shared GPU memory"], "^FAILED: .*cannot be mapped"
        )

    def test_a_gpu_that_cannot_share_memory_is_not_tested(self):
        rows = self.rows(self.start("memory", WEIGHTMESH_GPU_DOUBLE_VMM="0"), code=0)
        self.assertRegex(rows["shared GPU memory"], "^not tested: .*cannot share memory")

    def test_an_all_reduce_that_fails_or_does_nothing(self):
        for result, cause in (2, "NCCL.*system error"), (0, "different weights|lacks the training"):
            broken = self.library("nccl.so", f"int ncclAllReduce() {{ return {result}; }}")
            variables = {"LD_PRELOAD": f"{broken}:{os.environ['LD_PRELOAD']}"}
            launch = self.start("ddp", CUDA_VISIBLE_DEVICES="0,1", **variables)
            self.assertRegex(self.rows(launch, code=1)["--ddp on NCCL"], f"^FAILED: .*({cause})")

    def test_gpudirect_passes_and_fails_with_the_gpu_memory(self):
        for launch in self.pair(**self.mock_rdma()):
            self.assertRegex(self.rows(launch, code=0)["GPUDirect"], "^ok: exact mean; .*bit/s")
        wrong = {"WEIGHTMESH_GPU_DOUBLE_BROKEN": "weightmesh_publish_fp32"}
        _, receiver = self.pair(first=wrong, **self.mock_rdma())
        rows = self.rows(receiver, code=1)
        self.assertRegex(rows["RDMA"], "^ok")
        self.assertRegex(rows["GPUDirect"], "^FAILED")


if __name__ == "__main__":
    unittest.main()
