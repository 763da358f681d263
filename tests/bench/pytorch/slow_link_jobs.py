"""Trains the task of slow_link.py with "auto", by the launcher and with default settings.

slow_link.py is the benchmark that compares training methods on slow links. This file has
weightmesh's side. A Scenario starts slow_link_trainer.py under `weightmesh run` in each network
namespace, and reports the test loss of the saved model, the times, and the number of warnings.
"""

from __future__ import annotations

import json
import re
import statistics
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any
from collections.abc import Iterator

import torch
from job_scenarios import outputs_of
from machines import BUILD, address
from slow_link_network import Network
from slow_link_task import Task, Workload

_TRAINER = Path(__file__).resolve().with_name("slow_link_trainer.py")
START_SECONDS_MAX = 300
# What a healthy job prints. Every other line counts as a warning.
_HARMLESS = re.compile(
    r"^\s*$|starts when it has|shows the mesh|to ask the daemon|waits for its|summary: "
    r"|waits until all (replicas|founders)|--join |on each other machine|Trying for"
    r"|training begins|training goes on from|saved the model of"
)


@dataclass(frozen=True)
class Scenario:
    workload: Workload
    last_step_factor: float = 1  # the last machine's step takes so many times as long
    last_link_factor: float = 1  # scales the last machine's link rate
    absent: int = 0  # machines that are left out, along with their batches
    sites: int = 0  # groups of machines; if not 0, only their uplinks are slow
    round_trip_ms: int = 0

    def run(self, with_curve: bool) -> dict[str, Any]:
        """Returns means over the machines. A slowed machine is reported apart, as "slow_one"."""
        task = Task(self.workload)
        with self._network(task.mbit) as network:
            seconds_max = START_SECONDS_MAX + 4 * self.workload.seconds
            try:
                outputs_of(network, list(self._launches(network)), BUILD, seconds_max)
            finally:
                warnings = list(warnings_of(network))
                sys.stderr.writelines(warnings)
            results = [torch.load(network.folder / f"result-{k}") for k in range(network.count)]
            task.model.load_state_dict(torch.load(network.folder / "model.pt")["model"])
        saved = task.weights()
        report: dict[str, Any] = {
            "loss": task.test_loss(saved),
            "agreed": all(each["agreed"] and saved.equal(each["weights"]) for each in results),
            "warnings": len(warnings),
        }
        if self.last_step_factor != 1 or self.last_link_factor != 1:
            report["slow_one"] = _means([results.pop()])
        report.update(_means(results))
        if with_curve:
            report["curve"] = task.curve([*results[0]["snapshots"], (report["seconds"], saved)])
        return report

    def _network(self, mbit: float) -> Network:
        count = self.workload.machines - self.absent
        mbits = [mbit] * (self.sites or count)
        mbits[-1] *= self.last_link_factor
        return Network(mbits, count // self.sites if self.sites else 0, self.round_trip_ms)

    def _launches(self, network: Network) -> Iterator[list[object]]:
        launcher = sys.executable, "-B", "-m", "weightmesh", "run", "--address=wire"
        fields = json.dumps(asdict(self.workload))
        for k, site in enumerate(network.site_of):
            role = [f"--join={address(0)}" if k else f"--replicas={network.count}"]
            role += [f"--site=site{site}"] if self.sites else []
            factor = self.last_step_factor if k == network.count - 1 else 1
            step_seconds = factor * self.workload.step_seconds
            yield [*launcher, *role, _TRAINER, fields, k, step_seconds, network.folder]


def warnings_of(network: Network) -> Iterator[str]:
    for file in sorted(network.folder.glob("errors-*")):
        for line in file.read_text().splitlines():
            if not _HARMLESS.search(line):
                yield f"machine {file.name.split('-')[1]}: {line}\n"


def _means(results: list[dict[str, Any]]) -> dict[str, float]:
    figures = [each["figures"] for each in results]
    return {key: round(statistics.mean(each[key] for each in figures), 3) for key in figures[0]}


SCENARIOS = {
    "auto": Scenario(Workload()),
    "slow-machine": Scenario(Workload(machines=4), last_step_factor=3),
    "slow-link": Scenario(Workload(machines=8), last_link_factor=0.1),
    "without-slow-link": Scenario(Workload(machines=8), absent=1),
    "sites": Scenario(Workload(), sites=2),
    "far": Scenario(Workload(step_seconds=0.5), round_trip_ms=100),
}
