"""`weightmesh check` without a GPU: its report, its deadline, and a second machine.

The command diagnoses a machine's setup, and prints one row per check. It runs here as a real
process, with wrapped programs and stub drivers as faults. A *path* is a transport for weights:
RDMA, TCP or the gRPC *stream*. A *cure* is the part of a message that says what to change. The
second machine is another address on loopback.

`start("a b")` runs only those groups of checks. `rows` expects an exit code, and returns the report
as {name: "outcome: detail"}. `programs(weightmeshd=CODE)` runs that Python code before the daemon.
"""

import re
import signal
import unittest

from check.checks import CheckTest
from launcher.launches import descendants, eventually
from weightmesh.check import ddp_job

NO_GPU = {"CUDA_VISIBLE_DEVICES": ""}
NOT_TESTED = "second machine", "RDMA", "GPUDirect", "GPU kernels", "shared GPU memory"
# The source of a CUDA driver that never returns.
HANGS = "#include <unistd.h>\nint cuInit(int flags) { for (;;) pause(); }"


class OneMachine(CheckTest):
    def test_a_healthy_machine_passes_what_it_has_also_within_a_job(self):
        job = {"WEIGHTMESH_RUN_ID": "other", "WEIGHTMESH_SOCKET": "/none", "RANK": "3"}
        launch = self.weightmesh("check", cwd=self.folder, **NO_GPU, **job)
        rows = self.rows(launch, code=0)
        for name in (*NOT_TESTED, "--ddp on NCCL"):
            self.assertRegex(rows.pop(name), "^not tested: .")
        self.assertRegex(rows.pop("gossip over the stream"), r"^ok: .*bit/s by \S+, encrypted")
        self.assertRegex(rows.pop("gossip over UCX's TCP"), "^ok: .*bit/s by tcp, within")
        self.assertRegex(rows.pop("--ddp on gloo"), "^ok: 2 simulated machines")
        self.assertRegex(rows.pop("machine limits"), "^ok")
        self.assertEqual(rows, {})
        for fact in r"weightmesh +\d", r"daemon +\d.*UCX 1\.", r"PyTorch +\d", r"GPU +\w":
            self.assertRegex(launch.output(), f"(?m)^{fact}")
        self.assertRegex(launch.output(), "4 ok, 0 failed, 6 not tested")
        self.assert_nothing_stays()

    def test_a_tight_limit_fails_with_its_cure(self):
        lowers = "import resource; resource.setrlimit(resource.RLIMIT_NOFILE, (128, 128))"
        rows = self.rows(self.start("machine", **self.programs(weightmeshd=lowers)), code=1)
        self.assertRegex(rows["machine limits"], "^FAILED: open files: .*ulimit -n")

    def test_a_broken_path_fails_and_spares_the_other(self):
        for path, broken, healthy in (
            ("stream", "the stream", "UCX's TCP"),
            ("tcp", "UCX's TCP", "the stream"),
        ):
            adds = f"if '--paths={path}' in arguments: arguments.append('--device=missing0')"
            if path == "stream":
                adds += "; arguments.append('--listen=nowhere')"
            rows = self.rows(self.start("stream tcp", **self.programs(weightmeshd=adds)), code=1)
            self.assertRegex(rows[f"gossip over {broken}"], "^FAILED: weightmeshd has ended")
            self.assertRegex(rows[f"gossip over {healthy}"], "^ok")

    def test_a_driver_that_fails_or_crashes_is_a_failure_and_no_missing_gpu(self):
        sources = {
            "the CUDA driver does not start .MISMATCH": """int cuInit(int flags) { return 803; }
                int cuGetErrorName(int error, char** name) { *name = "MISMATCH"; return 0; }""",
            "signal 6 .* while starting the CUDA driver": "int cuInit() { __builtin_abort(); }",
        }
        for cause, source in sources.items():
            folder = self.library("libcuda.so.1", source).parent
            rows = self.rows(self.start("kernels memory ddp", LD_LIBRARY_PATH=str(folder)), code=1)
            for name in "GPU kernels", "shared GPU memory", "--ddp on NCCL":
                self.assertRegex(rows[name], f"^FAILED: .*{cause}")

    def test_a_hang_ends_at_the_deadline(self):
        programs = self.programs(weightmeshd="time.sleep(600)")
        rows = self.rows(self.start("stream", seconds=3, **programs), code=1)
        self.assertRegex(rows["gossip over the stream"], r"^FAILED: still starting.* after \d+ s")
        self.assert_nothing_stays()

    def test_the_others_go_on_beside_a_hang_and_a_signal_leaves_nothing(self):
        folder = self.library("libcuda.so.1", HANGS).parent
        launch = self.start("machine link memory", LD_LIBRARY_PATH=str(folder))

        def is_in_driver():
            files = self.temporary.glob("*/memory/results")
            return any("CUDA driver" in path.read_text() for path in files)

        def has_examined():
            return any('"ok"' in x.read_text() for x in self.temporary.glob("*/machine/results"))

        eventually(lambda: is_in_driver() and has_examined(), launch.__str__)
        processes = descendants(launch.process.pid)
        launch.process.send_signal(signal.SIGTERM)
        rows = self.rows(launch, code=130)
        self.assertRegex(rows["machine limits"], "^ok")
        self.assertRegex(rows["shared GPU memory"], "^not tested: interrupted while starting the")
        self.assert_nothing_stays(processes)

    def test_an_error_shows_no_secret(self):
        token = "c4" * 32
        says = f"sys.exit('weightmeshd: {token} http://me:hunter2@proxy/ {self.folder}/x \\x1b[2J')"
        variables = {"WEIGHTMESH_TOKEN": token, "HOME": str(self.folder)}
        launch = self.start("stream", **variables, **self.programs(weightmeshd=says))
        rows = self.rows(launch, code=1)
        self.assertRegex(rows["gossip over the stream"], re.escape("*** http://***@proxy/ ~/x [2J"))


class TwoMachines(CheckTest):
    def test_both_verify_and_measure_the_link(self):
        server, client = self.pair()
        for launch in server, client:
            rows = self.rows(launch, code=0)
            self.assertRegex(rows["second machine"], "^ok: exact mean; .*bit/s .*encrypted")
            self.assertRegex(rows["RDMA"], "^not tested")
            self.assertRegex(rows["GPUDirect"], "^not tested")
            self.assertNotRegex(str(launch), "[0-9a-f]{64}")
        self.assertEqual(list(self.state.rglob("*.token")), [])
        self.assert_nothing_stays()

    def test_rdma_is_tried_if_both_have_it(self):
        for launch in self.pair(**self.mock_rdma(), **NO_GPU):
            rows = self.rows(launch, code=0)
            self.assertRegex(rows["RDMA"], "^ok: exact mean; .*bit/s by tcp")
            self.assertRegex(rows["GPUDirect"], "^not tested: .*(driver|GPU)")
        with_device, without = self.pair(first=self.mock_rdma())
        self.assertRegex(
            self.rows(with_device, code=0)["RDMA"], "^not tested: the other machine has no"
        )
        self.assertRegex(
            self.rows(without, code=0)["RDMA"], "^not tested: this machine has no RDMA"
        )

    def test_rdma_that_carries_nothing_fails_although_the_stream_works(self):
        # The two machines then have no path in common.
        other_path = (
            "arguments = [x if x != '--paths=rdma' else '--paths=stream' for x in arguments]"
        )
        for launch in self.pair(first=self.mock_rdma(), second=self.mock_rdma(other_path)):
            rows = self.rows(launch, code=1)
            self.assertRegex(rows["second machine"], "^ok")
            self.assertRegex(rows["RDMA"], "^FAILED")
            self.assertRegex(rows["GPUDirect"], '^not tested: it needs "RDMA"')

    def test_a_wrong_token_fails_and_a_machine_that_stays_alone_has_not_tested(self):
        options = "--address=127.0.0.1", "--port=0"
        server = self.start("link", "--serve", *options, "--join-seconds=100")
        address = server.join_options()[3]
        rows = self.rows(self.start("link", f"--join={'ab' * 32}@{address}", *options), code=1)
        self.assertRegex(rows["second machine"], "^FAILED: the token is refused")
        rows = self.rows(self.start("link", "--serve", *options, "--join-seconds=1"), code=0)
        self.assertRegex(rows["second machine"], "^not tested: none has joined within 1 s")


class Causes(unittest.TestCase):
    def test_the_exception_and_the_reason_of_nccl_are_named_but_not_its_banner(self):
        log = (
            "NCCL version 2.32.3\n[rank0]: torch.distributed.DistBackendError: NCCL at a.cpp\n"
            "[rank0]: Last error:\n[rank0]: no space in /dev/shm\nthe trainer has ended\n"
        )
        self.assertRegex(ddp_job._find_cause(log, 1), "1: torch.* a.cpp; no space in /dev/shm$")
        self.assertRegex(ddp_job._find_cause("NCCL version 2.32.3\nKilled\n", 1), "1: Killed$")


if __name__ == "__main__":
    unittest.main()
