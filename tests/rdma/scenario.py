"""Scenario: the base class of the RDMA tests, which run real programs in two virtual machines.

The machines have software RDMA, and boot once for all tests. A Cable between them counts packets
and can drop them. The test programs verify every value that they receive, and print "WRONG" on a
mismatch, which fails the test.
"""

from __future__ import annotations

import atexit
import functools
import itertools
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

from cable import Cable
from machines import Machine, Process, wait_for

HERE = Path(__file__).resolve().parent
BIN = Path(os.environ.get("WEIGHTMESH_BUILD", HERE.parents[1] / "build/release")).resolve() / "bin"
# The versions of UCX in Debian, and in the container image for GPUs.
OLD, NEW = "1.13", "1.22"
SEGMENTS = 4  # as in trainer.cc
MIB = 1 << 20
numbers = itertools.count(1)


@functools.cache
def cache() -> Path:
    return Path(subprocess.check_output([HERE / "download.sh"], text=True).strip())


@functools.cache
def booted() -> tuple[Cable, list[Machine]]:
    folder = Path(tempfile.mkdtemp(prefix="weightmesh-rdma-"))
    atexit.register(shutil.rmtree, folder)
    cable = Cable()
    machines = [Machine(number, folder, plug) for number, plug in enumerate(cable.plugs, 1)]
    for machine in machines:
        atexit.register(machine.turn_off)
    for machine in machines:
        machine.set_up()
    return cable, machines


def environment(ucx: str) -> str:
    libraries = cache() / "ucx/lib"
    new = f"LD_LIBRARY_PATH={libraries} RDMAV_DRIVERS={libraries}/libibverbs/librxe"
    return new if ucx == NEW else ""


def pinned_bytes(process: Process) -> int:
    return 1024 * int(process.machine.run(f"grep VmPin /proc/{process.pid()}/status").split()[1])


def queue_pairs(process: Process, state: str) -> int:
    # Counts the process's RDMA queue pairs in `state`. The kernel lists them by thread.
    threads = process.machine.run(f"ls /proc/{process.pid()}/task").split()
    listed = process.machine.run("rdma resource show qp")
    owners = re.findall(rf" state {state} .* pid (\d+) ", listed)
    return sum(owner in threads for owner in owners)


class Daemon(Process):
    """A weightmeshd in a machine. `locked_kib` is a hard limit on its locked memory."""

    def __init__(
        self,
        machine: Machine,
        seed: Daemon | None = None,
        options: str = "",
        *,
        ucx: str = OLD,
        ip: str = "",
        locked_kib: int | None = None,
    ) -> None:
        number = next(numbers)
        self.address = f"{ip or machine.ip}:{7000 + number}"
        self.socket = f"/run/attach{number}"
        self.ctl_options = f"--daemon {self.address}"
        limit = f"prlimit --memlock={1024 * (locked_kib or 0)} setpriv --bounding-set -ipc_lock"
        # The long detection target keeps an emulator's pauses from looking like a death.
        super().__init__(
            machine,
            f"{environment(ucx)} exec {limit if locked_kib else ''} {BIN}/weightmeshd "
            f"--listen {self.address} --state-directory /run/state{number} --http none "
            f"--attach-socket {self.socket} --detection-target-ms 60000 {options} "
            f"{'' if '--token-file' in options else '--insecure-plaintext'} "
            f"{f'--seed {seed.address}' if seed else ''}",
        )

    def wait_for_ctl(self, command: str, pattern: str) -> str:
        """Repeats a command of weightmeshctl until its output matches, and returns that."""
        outputs = [""]

        def matches() -> bool:
            outputs[0] = self.machine.run(f"{BIN}/weightmeshctl {self.ctl_options} {command} || :")
            return re.search(pattern, outputs[0], re.DOTALL) is not None

        try:
            wait_for(matches, f"'{pattern}' in {command}")
        except AssertionError as error:
            raise AssertionError(f"{error}:\n{outputs[0]}") from None
        return outputs[0]


class Scenario(unittest.TestCase):
    def setUp(self) -> None:
        self.cable, self.machines = booted()
        self.cable.reset()
        self.processes: list[Process] = []

    def run(self, result: unittest.TestResult | None = None) -> unittest.TestResult | None:
        """Ends the scenario's processes, and shows their output if it has failed."""
        result = result or self.defaultTestResult()
        self.processes = []
        faults = len(result.failures) + len(result.errors)
        super().run(result)
        for process in self.processes:
            if len(result.failures) + len(result.errors) > faults:
                lines = process.output().splitlines()[-40:]
                print(f"\n--- {process.machine.ip}: {process.command}", *lines, sep="\n")
            process.stop("KILL")
        return result

    def tearDown(self) -> None:
        for process in self.processes:
            self.assertNotIn("WRONG", process.output())

    def start(self, machine: Machine, command: str) -> Process:
        self.processes.append(Process(machine, command))
        return self.processes[-1]

    def change(self, machine: Machine, command: str, undo: str) -> None:
        machine.run(command)
        self.addCleanup(machine.run, undo)

    def daemon(self, *arguments, **options) -> Daemon:
        daemon = Daemon(*arguments, **options)
        self.processes.append(daemon)
        return daemon

    def train(self, daemons: list[Daemon], segment_kib: int = 256) -> list[Process]:
        """Starts a trainer at each of the two daemons."""
        run = f"run{next(numbers)}"
        for daemon in daemons:
            daemon.wait_for("serves at")
        return [
            self.start(
                daemon.machine,
                f"WEIGHTMESH_SOCKET={daemon.socket} "
                f"exec {BIN}/rdma_trainer {run} {rank} {segment_kib}",
            )
            for rank, daemon in enumerate(daemons)
        ]

    def average(self, trainers: list[Process], rounds: int = 3) -> None:
        """Waits until each trainer has averaged all segments in so many more rounds."""
        positions = [len(trainer.output()) for trainer in trainers]
        for trainer, position in zip(trainers, positions):
            trainer.wait_for(f"averaged {SEGMENTS}", rounds, after=position)

    def stop(self, processes: list[Process]) -> None:
        """Sends SIGTERM to each process. Each must still be running, and must exit with 0."""
        for process in processes:
            self.assertFalse(process.ended(), process.command)
            process.machine.type(f"kill {process.pid()}")
        for process in processes:
            self.assertEqual(process.wait(), 0, process.command)
