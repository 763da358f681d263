"""Runs `weightmeshctl doctor` for `weightmesh check`, and reads its report.

Doctor makes a daemon examine its machine, and pull test data from another daemon to measure the
path. The checks use the speeds and the problems that it finds. The JSON's fields are defined in
proto/weightmesh/v1/doctor.proto. UCX is the library with which the daemon uses RDMA and GPUs.
"""

from __future__ import annotations

import json
import subprocess
from typing import NamedTuple
from collections.abc import Mapping

from ..launcher.node.ctl import DaemonClient


class Pull(NamedTuple):
    """Test data that the daemon has pulled from another one."""

    problem: str  # why the pull has failed; empty if it has not
    transport: str  # as UCX names it, such as "rc_mlx5"; empty for GPU memory
    is_encrypted: bool
    bytes_per_second: float

    def describe(self) -> str:
        """Returns the speed, or raises the problem."""
        if self.problem:
            raise RuntimeError(self.problem)
        megabits = 8e-6 * self.bytes_per_second
        speed = f"{megabits / 1000:.1f} Gbit/s" if megabits >= 1000 else f"{megabits:.1f} Mbit/s"
        transport = f" by {self.transport}" if self.transport else ""
        return speed + transport + (", encrypted" if self.is_encrypted else "")


class Examination(NamedTuple):
    """The part of doctor's report that the checks use."""

    daemon_version: str
    ucx_version: str
    rdma_devices: list[str]  # all that the machine has
    uses_rdma: bool  # the daemon has opened at least one of them
    rdma_problem: str  # empty if there is none
    host_memory: Pull  # of data in ordinary memory
    gpu_memory: Pull  # of data on a GPU
    problems: dict[str, str]  # by the name of doctor's check: what it found, and what to do


def examine(client: DaemonClient) -> Examination:
    """Runs doctor on this daemon. Raises RuntimeError if it gives no report."""
    command = [str(client.program), f"--daemon={client.address}", f"--tls={client.certificate}"]
    command += ["--output=json", "doctor"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if not done.stdout:  # The exit code is also 1 if doctor has found a problem.
        raise RuntimeError(done.stderr.strip())
    report = json.loads(done.stdout)
    found, machine = report["examination"], report["examination"]["machine"]
    return Examination(
        daemon_version=found["version"],
        ucx_version=found["ucx_version"],
        rdma_devices=machine["rdma_devices"],
        uses_rdma=any(device["transport"] != "tcp" for device in machine["devices"]),
        rdma_problem=found["rdma_problem"],
        host_memory=_read_pull(found["host_memory"]),
        gpu_memory=_read_pull(found.get("gpu_memory", {"problem": "gpu_snapshots is off"})),
        problems={
            check["name"]: f"{check['found']}: {check['cure']}"
            for check in report["checks"]
            if not check["ok"]
        },
    )


def _read_pull(pull: Mapping[str, str]) -> Pull:
    return Pull(
        problem=pull["problem"],
        transport=pull.get("transport", ""),
        is_encrypted=bool(pull.get("encrypted")),
        bytes_per_second=1e6 * int(pull.get("bytes", 0)) / max(1, int(pull.get("time_us", 0))),
    )
