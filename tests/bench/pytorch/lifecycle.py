"""Times what surrounds the steps of a `weightmesh run --ddp` job.

That is its start, `weightmesh status`, the backup of a checkpoint on a second machine, and the
copies to the other machines at a restart. The machines are network namespaces with rate-limited
links, and each has a working folder of its own. It needs root.
"""

from __future__ import annotations

import argparse
import os
import secrets
import subprocess
import sys
import time
from pathlib import Path
from typing import NamedTuple
from collections.abc import Iterator

ROOT = Path(__file__).resolve().parents[3]
sys.path[:0] = [str(ROOT / x) for x in ("client/python/examples", "tests/bench/links")]

from machines import BUILD, Machines, address  # noqa: E402
from rows import Row  # noqa: E402

SCRIPT = Path(__file__).resolve().with_name("lifecycle_script.py")
TORCHRUN = "-m", "torch.distributed.run"
WEIGHTMESH = "-m", "weightmesh", "run", "--ddp", "--address=wire"
WAIT_SECONDS_MAX = 900


class Setting(NamedTuple):
    name: str
    machines: int
    mbit: int
    megabytes: int  # of the model, whose checkpoint is three times as large


SETTINGS = (
    Setting("lifecycle-4-machines", 4, 200, 70),
    Setting("lifecycle-16-machines", 16, 50, 9),
)


class Job:
    """One launch of the script on all machines. Its end kills them without a warning."""

    def __init__(self, machines: Machines, launcher: tuple[str, ...], megabytes: int) -> None:
        self._machines = machines
        self.folders = [machines.folder / launcher[1] / str(k) for k in range(machines.count)]
        self._environment = {
            **os.environ,
            "GLOO_SOCKET_IFNAME": "wire",
            "OMP_NUM_THREADS": "1",
            "PYTHONPATH": str(ROOT / "client/python"),
            "TMPDIR": str(machines.folder),
            "WEIGHTMESH_LIBRARY": str(BUILD / "lib/libweightmesh.so"),
            "WEIGHTMESH_PROGRAMS": str(BUILD / "bin"),
            "WEIGHTMESH_TOKEN": secrets.token_hex(32),
        }
        self._log = (machines.folder / "log").open("w+")
        self.began, self._launchers = time.time(), []
        job = f"--nnodes={machines.count}", f"--master-addr={address(0)}", "--master-port=29500"
        for k, folder in enumerate(self.folders):
            folder.mkdir(parents=True, exist_ok=True)
            (folder / "has-trained").unlink(missing_ok=True)
            arguments = *launcher, *job, f"--node-rank={k}", SCRIPT, megabytes
            self._launchers.append(self._start(k, *arguments))

    def __enter__(self) -> Job:
        return self

    def __exit__(self, *unused: object) -> None:
        for k in range(self._machines.count):
            self._machines.kill(k)
        self._log.close()

    def time_of(self, machine: int, pattern: str) -> float:
        """Waits for a file on that machine, and returns the time at which it was written."""
        while not (found := list(self.folders[machine].glob(pattern))):
            has_failed = any(each.poll() is not None for each in self._launchers)
            if has_failed or time.time() > self.began + WAIT_SECONDS_MAX:
                self._log.seek(0)
                raise RuntimeError(f"machine {machine} has no {pattern}:\n{self._log.read()}")
            time.sleep(0.2)
        return found[0].stat().st_mtime

    def start_seconds(self) -> float:
        """From the launch until all machines have taken a step."""
        return max(self.time_of(k, "has-trained") for k in range(len(self.folders))) - self.began

    def status_seconds(self) -> float:
        began = time.time()
        if self._start(0, "-m", "weightmesh", "status").wait():
            raise RuntimeError("weightmesh status has failed")
        return time.time() - began

    def _start(self, machine: int, *arguments: object) -> subprocess.Popen[bytes]:
        streams = {"stdin": subprocess.DEVNULL, "stdout": self._log, "stderr": self._log}
        command = sys.executable, "-B", *arguments
        folder = self.folders[machine]
        return self._machines.start(machine, command, cwd=folder, env=self._environment, **streams)


def rows(setting: Setting) -> Iterator[Row]:
    name, count, mbit, megabytes = setting
    with Machines(count, mbit, queue_ms=50) as machines:
        with Job(machines, TORCHRUN, megabytes) as job:
            baseline = job.start_seconds()
        with Job(machines, WEIGHTMESH, megabytes) as job:
            start = job.start_seconds()
            backup = job.time_of(1, ".weightmesh-saves-*.backup") - job.time_of(0, "checkpoint.pt")
            status = job.status_seconds()
        with Job(machines, WEIGHTMESH, megabytes) as job:
            job.start_seconds()
            copied = [(each / "checkpoint.pt").stat() for each in job.folders]
            # A copy keeps the modification time of its original.
            copies, size = max(each.st_ctime for each in copied) - job.began, copied[0].st_size
    what, detail = "the time to the first step", f"{start:.1f} s; torchrun: {baseline:.1f} s"
    yield Row(f"{name}-start", what, start / baseline, "less", 1, detail, "torchrun")
    yield Row(f"{name}-status", "weightmesh status", status, "less", None, "", unit="s")
    at_line_rate = 8 * size / (mbit * 1e6)
    for suffix, what, seconds in (
        ("backup", "a checkpoint's copy on a second machine, during the training", backup),
        ("copies", "from a restart until all machines have the checkpoint", copies),
    ):
        detail = f"{seconds:.1f} s for {size / 1e6:.0f} MB at {mbit} Mbit/s"
        ratio = seconds / at_line_rate
        yield Row(f"{name}-{suffix}", what, ratio, "less", None, detail, "one copy at line rate")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="rows whose name begins with this")
    parser.add_argument("--json", default=os.devnull, help="append the rows to this file")
    options = parser.parse_args()
    if os.geteuid() != 0:
        print("lifecycle: left out, because network namespaces need root")
        return
    with open(options.json, "a") as file:
        for setting in SETTINGS:
            if setting.name.startswith(options.only) or options.only.startswith(setting.name):
                for row in (x for x in rows(setting) if x.name.startswith(options.only)):
                    print(row.as_text(), flush=True)
                    print(row.as_json(), file=file)


if __name__ == "__main__":
    main()
