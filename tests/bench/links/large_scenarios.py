"""Benchmarks of local_steps="auto" with the tensor shapes of large transformers.

Each machine is a network namespace on this host. Each runs large_trainer.py under `weightmesh run`.
The results are the CPU time and memory per weight, the slowdown of a step, and the time that a late
machine needs to join the *founders*, which started the run.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import json
import statistics
import sys
from dataclasses import dataclass, field
from pathlib import Path
from collections.abc import Iterator, Mapping

from job_scenarios import outputs_of
from large_trainer import Workload
from machines import Machines, address
from rows import Row

_QUEUE_MS = 100
_FP32_MEGABITS = 32e-6  # the size of one weight
# A command prefix that waits until a file exists, and then runs the rest of the command.
_AFTER_FILE = "sh", "-c", 'until [ -e "$0" ]; do sleep 0.2; done; exec "$@"'


class _BurstMachines(Machines):
    def _limit(self, name: str, device: str, burst_kb: int) -> None:
        """Limits a link's rate. It allows a burst of 8 ms, and of at least ten packets."""
        super()._limit(name, device, max(16, self._mbit))


@dataclass(frozen=True)
class Large:
    """One job. `rows` selects the figures to report (see `measure`), and gives the bar of each."""

    name: str
    load: Workload
    rows: Mapping[str, float | None] = field(hash=False)
    founders: int = 2
    mbit: int = 1000

    @property
    def needs(self) -> tuple[str, ...]:
        return ("networks", "module:torch") if self.load.has_joiner else ("networks",)

    @property
    def _machine_count(self) -> int:
        return self.founders + 1 if self.load.has_joiner else self.founders

    def run(self, build: Path) -> tuple[dict[str, float], float]:
        """Returns the means of the founders' figures, and the last machine's seconds in `Mesh()`.

        The wall-clock and CPU seconds and the bytes sent are per step.
        """
        with _BurstMachines(self._machine_count, self.mbit, _QUEUE_MS) as machines:
            outputs = outputs_of(machines, list(self._launches(machines)), build)
        results = list(map(json.loads, outputs))
        founders = results[: self.founders]
        mean = {key: statistics.mean(each[key] for each in founders) for key in results[0]}
        return mean, results[-1]["start_seconds"]

    def describe(self) -> str:
        millions = self.load.weights() / 1e6
        return (
            f'"auto", {millions:.0f}M weights, {self._machine_count} machines, {self.mbit} Mbit/s'
        )

    def measure(self, build: Path) -> list[Row]:
        mean, join_seconds = self.run(build)
        weights = self.load.weights()
        # Converts seconds per step into nanoseconds per weight and exchange.
        to_ns = 1e9 * mean["local_steps"] / weights
        threads_ns = mean["threads_cpu_seconds"] * to_ns
        daemon_ns = mean["daemon_cpu_seconds"] * to_ns
        slowdown = mean["wall_seconds"] / self.load.step_seconds
        bytes_per_weight = mean["peak_bytes"] / weights
        transfer_seconds = _FP32_MEGABITS * weights / self.mbit  # of one model over the link
        join_detail = f"to the first step: {join_seconds:.1f} against {transfer_seconds:.1f} s"
        figures = {  # each is (figure, unit, detail)
            "threads": (threads_ns, "ns", "the library's threads, for a weight and exchange"),
            "daemon": (daemon_ns, "ns", "the daemon's processor time, for a weight and exchange"),
            "slowdown": (slowdown, "", "a step against one alone"),
            "memory": (bytes_per_weight, "bytes", "peak of trainer and daemon for a weight"),
            "local-steps": (mean["local_steps"], "steps", "from one exchange to the next"),
            "consensus": (mean["consensus_seconds"], "s", "a global average"),
            "time": (join_seconds / transfer_seconds, "models", join_detail),
        }
        what = self.describe()
        rows = []
        for name, bar in self.rows.items():
            figure, unit, detail = figures[name]
            rows.append(Row(f"{self.name}-{name}", what, figure, "less", bar, detail, unit=unit))
        return rows

    def _launches(self, machines: Machines) -> Iterator[list[object]]:
        launcher = sys.executable, "-B", "-m", "weightmesh", "run"
        trainer = Path(__file__).resolve().with_name("large_trainer.py")
        begun = machines.folder / "begun"  # a founder creates it when the joiner should start
        for k in range(machines.count):
            option = f"--join={address(0)}" if k else f"--replicas={self.founders}"
            role = "founder" if k < self.founders else "joiner"
            wait = (*_AFTER_FILE, begun) if role == "joiner" else ()
            yield [*wait, *launcher, option, trainer, role, begun, json.dumps(self.load)]


# These figures depend on the processor, so they have no bar. Compare them with another revision.
_TIMES = dict.fromkeys(["threads", "daemon", "local-steps", "consensus"])
_GPT2 = Workload(layers=12, width=768, words=50257, step_seconds=1, steps=80)
_JOINED = Workload(layers=3, width=256, words=2000, step_seconds=0.25, steps=400, joiner="early")
LARGE = (
    Large("job-auto-gpt2", _GPT2, {**_TIMES, "slowdown": 1.05, "memory": 8.6}),
    Large("job-auto-join", _JOINED, {"time": 1.0}, founders=3, mbit=8),
)
# It needs 14 GB of memory.
HUGE = Large(
    "job-auto-536m", _GPT2._replace(layers=24, width=1280, step_seconds=2, steps=110), _TIMES
)
