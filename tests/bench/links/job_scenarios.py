"""Benchmarks of gossip jobs as users start them: by `weightmesh run`, with default settings.

Each machine is a network namespace on this host. Each runs measured_trainer.py. The results include
the time of a *round* (one exchange of weights) against gloo's all-reduce on the same links, and the
daemons' CPU time, memory and traffic. Other scenarios reuse SiteMachines and `outputs_of`.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import json
import os
import secrets
import statistics
import subprocess
import sys
import time
from dataclasses import dataclass, field
from pathlib import Path
from collections.abc import Iterator, Mapping, Sequence

from machines import Machines, address, configure
from rows import Row

_HERE = Path(__file__).resolve().parent
_RUN_SECONDS_MAX = 600


class SiteMachines(Machines):
    """Machines in groups (*sites*), each of which shares one uplink to the others.

    `sites` has the number of machines in each. With `uplink_mbit` 0, all are on one switch.
    """

    def __init__(self, sites: Sequence[int], mbit: int, uplink_mbit: int) -> None:
        super().__init__(sum(sites), mbit)
        self.site_of = [site for site, count in enumerate(sites) for _ in range(count)]
        self._uplink_mbit = uplink_mbit

    def _connect(self) -> None:
        super()._connect()
        self._fix_neighbours()
        if not self._uplink_mbit:
            return
        hub = f"ip -n {self._hub} link"
        limit = f"root tbf rate {self._uplink_mbit}mbit burst 64kb latency {self._queue_ms}ms"
        for site in set(self.site_of):
            configure(
                f"{hub} add name site{site} up type bridge",
                f"{hub} add up{site} type veth peer name down{site}",
                f"{hub} set up{site} master site{site} up",
                f"{hub} set down{site} master hub up",
                *(f"tc -n {self._hub} qdisc add dev {end}{site} {limit}" for end in ("up", "down")),
            )
        configure(*(f"{hub} set port{k} master site{site}" for k, site in enumerate(self.site_of)))

    def _limit(self, name: str, device: str, burst_kb: int) -> None:
        """Limits a link's rate. It allows a burst of 2 ms, and of at least the usual 64 kB."""
        super()._limit(name, device, max(64, self._mbit // 4))

    def _fix_neighbours(self) -> None:
        """Adds static ARP entries, because all namespaces share one table of 1024 learnt ones."""
        macs = [f"02:00:00:00:00:{k:02x}" for k in range(self.count)]
        lines = [f"neigh add {address(k)} lladdr {mac} dev wire" for k, mac in enumerate(macs)]
        for name, mac in zip(self._names, macs):
            batch = "\n".join([f"link set wire address {mac}", *lines])
            subprocess.run(["ip", "-n", name, "-batch", "-"], input=batch.encode(), check=True)


def outputs_of(
    machines: Machines,
    commands: Sequence[Sequence[object]],
    build: Path,
    seconds_max: float = _RUN_SECONDS_MAX,
) -> list[str]:
    """Runs one command on each machine, and returns their standard outputs.

    Standard error goes into the files `errors-*`. Raises RuntimeError after a failure or a timeout.
    """
    environment = {
        **os.environ,
        "PYTHONPATH": sys.path[0],  # the package that the command line names
        "OMP_NUM_THREADS": "1",
        "OPENBLAS_NUM_THREADS": "1",
        "TMPDIR": str(machines.folder),
        "WEIGHTMESH_PROGRAMS": str(build.resolve() / "bin"),
        "WEIGHTMESH_TOKEN": secrets.token_hex(32),
    }
    processes = []
    for k, command in enumerate(commands):
        with (machines.folder / f"errors-{k}").open("w") as errors:
            options = {"env": environment, "stdout": subprocess.PIPE, "stderr": errors}
            processes.append(machines.start(k, command, stdin=subprocess.DEVNULL, **options))
    end = time.monotonic() + seconds_max
    outputs = []
    for k, process in enumerate(processes):
        try:
            outputs.append(process.communicate(timeout=end - time.monotonic())[0].decode())
        except subprocess.TimeoutExpired:
            raise RuntimeError(f"no end after {seconds_max} s") from None
        if process.returncode != 0:
            raise RuntimeError((machines.folder / f"errors-{k}").read_text()[-1000:])
    return outputs


def all_reduce_seconds(machines: Machines, build: Path, megabytes: float, steps: int) -> float:
    """Times gloo's all-reduce. The ranks are ordered by site, which is best for a ring."""
    ring = [sys.executable, _HERE.with_name("gloo_ring.py")]
    same = [machines.count, address(0), "wire", int(megabytes * 10**6 / 4), steps]
    commands = [[*ring, k, *same] for k in range(machines.count)]
    return float(outputs_of(machines, commands, build)[0])


@dataclass(frozen=True)
class Job:
    """One job. `rows` selects the figures to report (see `measure`), and gives the bar of each."""

    name: str
    sites: tuple[int, ...]  # the number of machines at each site
    megabytes: float  # the model's size
    rows: Mapping[str, float | None] = field(hash=False)
    mbit: int = 0  # each machine's link rate; 0: no limit
    uplink_mbit: int = 0
    steps: int = 5
    pause_seconds: float = 0  # stands for the GPU
    settling_steps: int = 0  # unmeasured first steps, in which each pair opens its connection

    @property
    def needs(self) -> tuple[str, ...]:
        return ("networks", "module:torch") if self._has_gloo else ("networks",)

    @property
    def _has_gloo(self) -> bool:
        return "round" in self.rows or "save" in self.rows

    def measure(self, build: Path) -> list[Row]:
        with SiteMachines(self.sites, self.mbit, self.uplink_mbit) as machines:
            launched_at = time.monotonic()
            outputs = outputs_of(machines, list(self._launches(machines)), build)
            errors = "".join(path.read_text() for path in machines.folder.glob("errors-*"))
            gloo = float("nan")
            if self._has_gloo:
                gloo = all_reduce_seconds(machines, build, self.megabytes, self.steps)
        results = [json.loads(output) for output in outputs]
        mean = {key: statistics.mean(each[key] for each in results) for key in results[0]}
        if mean["arrived"] < 0.99:
            raise RuntimeError(f"only {mean['arrived']:.0%} of the segments arrived")
        # Like `gloo`, these three are in seconds.
        step = mean["seconds"] / self.steps
        save = mean.get("save_seconds", 0)
        start = max(each["began_at"] for each in results) - launched_at
        overhead_bytes = mean["sent"] - self.steps * self.megabytes * 10**6
        figures = {  # each is (figure, unit, detail)
            "round": (step / gloo, "", f"a round against gloo: {step:.2f} against {gloo:.2f} s"),
            "save": (save / gloo, "", f"`save` against gloo: {save:.2f} against {gloo:.2f} s"),
            "sent": (mean.get("save_sent", 0) / self.megabytes / 1e6, "models", "sent in `save`"),
            "processor": (1e9 * mean["processor"] / mean["sent"], "s", "a gigabyte each way"),
            "share": (100 * mean["processor"] / mean["seconds"], "%", "a daemon's share of a core"),
            "traffic": (overhead_bytes / mean["seconds"] / 1000, "kB/s", "sent beside the weights"),
            "memory": (mean["memory"], "MiB", "a daemon's private memory"),
            "start": (start, "s", "from the launch until all trainers have entered the run"),
            "deaths": (errors.count(" is dead: "), "", "reports that a living daemon is dead"),
        }
        what = f"{'+'.join(map(str, self.sites))} machines by the launcher, {self.megabytes} MB"
        rows = []
        for name, bar in self.rows.items():
            figure, unit, detail = figures[name]
            rows.append(Row(f"{self.name}-{name}", what, figure, "less", bar, detail, unit=unit))
        return rows

    def _launches(self, machines: SiteMachines) -> Iterator[list[object]]:
        launcher = [sys.executable, "-B", "-m", "weightmesh", "run"]
        usage = subprocess.check_output([*launcher, "--help"], env={"PYTHONPATH": sys.path[0]})
        trainer = [_HERE / "measured_trainer.py", self.megabytes, self.steps, self.pause_seconds]
        trainer += [self.settling_steps]
        saves = [machines.folder / "model"] if {"save", "sent"} & self.rows.keys() else []
        for k, site in enumerate(machines.site_of):
            role = [f"--join={address(0)}" if k else f"--replicas={machines.count}"]
            if self.uplink_mbit and b"--site" in usage:  # an older checkout may lack the option
                role.append(f"--site=site{site}")
            yield [*launcher, *role, *trainer, *saves]


def _jobs_of_size(count: int, start_bar: float | None) -> Iterator[Job]:
    """Yields three jobs of `count` machines: idle from the start, idle later, and busy."""
    quiet = {"start": start_bar, "deaths": 0, "share": 1.0 if count > 4 else None, "memory": None}
    yield Job(
        f"job-{count}-quiet", sites=(count,), megabytes=0.02, rows=quiet, steps=6, pause_seconds=5
    )
    settled = {"share": quiet["share"], "traffic": None, "memory": None}
    name = f"job-{count}-settled"
    yield Job(
        name,
        sites=(count,),
        megabytes=0.02,
        rows=settled,
        steps=6,
        pause_seconds=5,
        settling_steps=count,
    )
    busy: dict[str, float | None] = {"round": None, "save": None, "sent": 2.2}
    yield Job(f"job-{count}-busy", sites=(count,), megabytes=4, rows=busy, mbit=20, steps=3)


JOBS = (
    Job(
        "job-200mbit",
        sites=(8,),
        megabytes=16.8,
        rows={"round": 0.7, "processor": 9, "sent": 2.2},
        mbit=200,
    ),
    Job("job-1gbit", sites=(4,), megabytes=100, rows={"round": 1.0}, mbit=1000),
    Job("job-unshaped", sites=(2,), megabytes=100, rows={"processor": 3.5}, steps=10),
    Job(
        "job-sites",
        sites=(8, 8),
        megabytes=2,
        rows={"round": 0.7, "save": 2.5},
        mbit=1000,
        uplink_mbit=20,
    ),
    Job("job-32", sites=(32,), megabytes=4, rows={"sent": 2.2, "start": None}, mbit=20, steps=1),
    *_jobs_of_size(4, start_bar=None),
    *_jobs_of_size(16, start_bar=None),
    *_jobs_of_size(64, start_bar=120),
)
