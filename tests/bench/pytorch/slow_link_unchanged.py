"""Runs unchanged_script.py by `weightmesh run --ddp`, on the links of slow_link.py.

`weightmesh run --ddp` replaces torchrun: it runs an unchanged DDP script, but syncs the weights
between machines only now and then. This benchmark measures what that costs on slow links. Each
scenario has its own baseline:
- a Hugging Face Trainer: one machine without weightmesh
- FSDP2: the same loop with DDP
- a long round trip: the script's all_reduce is counted in round trips
- otherwise: the script *ported* to weightmesh's own API
"""

from __future__ import annotations

import json
import statistics
import sys
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any

import torch
from job_scenarios import outputs_of
from machines import BUILD, address
from slow_link_jobs import START_SECONDS_MAX, Scenario, warnings_of
from slow_link_network import Network
from slow_link_task import Task, Workload

_SCRIPT = Path(__file__).resolve().with_name("unchanged_script.py")
_ALONE_STEPS = 40  # enough for the baseline, whose steps all take the same time


@dataclass(frozen=True)
class Unchanged(Scenario):
    script: str = "loop"
    ranks: int = 1  # of each machine

    def run(self, with_curve: bool) -> dict[str, Any]:
        """Times include the last save. The baseline runs right afterwards."""
        report = self._train(self.workload)
        if self.script == "trainer":
            alone = self._train(replace(self.workload, machines=1, steps=_ALONE_STEPS))
            seconds = alone["seconds"] * self.workload.steps / _ALONE_STEPS
            report["against_no_mesh"] = report["seconds"] / seconds
        elif self.script == "fsdp":
            ddp = replace(self, script="loop")._train(self.workload)
            report.update(ddp_loss=ddp["loss"], against_ddp=report["seconds"] / ddp["seconds"])
        elif self.round_trip_ms:
            report["round_trips"] = 1e3 * report["all_reduce"] / self.round_trip_ms
        else:
            ported = Scenario(self.workload).run(with_curve=False)
            report.update(
                ported_loss=ported["loss"], against_ported=report["seconds"] / ported["seconds"]
            )
        return {name: round(value, 3) for name, value in report.items()}

    def _train(self, workload: Workload) -> dict[str, float]:
        """Runs the script on each machine, and returns mean figures.

        A lone machine gets no launcher.
        """
        task = Task(workload)
        count = workload.machines
        with Network([task.mbit] * count, round_trip_ms=self.round_trip_ms) as network:
            commands = []
            for k in range(count):
                role = f"--join={address(0)}" if k else f"--nnodes={count}"
                launcher = []
                if count > 1:
                    launcher += ["-m", "weightmesh", "run", "--address=wire", "--ddp", role]
                    launcher.append(f"--nproc-per-node={self.ranks}")
                arguments = self.script, json.dumps(asdict(workload)), network.folder
                commands.append([sys.executable, "-B", *launcher, _SCRIPT, *arguments])
            try:
                outputs = outputs_of(
                    network, commands, BUILD, START_SECONDS_MAX + 4 * workload.seconds
                )
            finally:
                warnings = list(warnings_of(network))
                sys.stderr.writelines(warnings)
            figures = [json.loads(each.splitlines()[-1]) for each in outputs]
            report = {name: statistics.mean(each[name] for each in figures) for name in figures[0]}
            if self.script != "trainer":
                task.model.load_state_dict(torch.load(network.folder / "model.pt"))
                report["loss"] = task.test_loss(task.weights())
        return {**report, "warnings": len(warnings)}


UNCHANGED = {
    "unchanged": Unchanged(Workload(machines=8)),
    "unchanged-fsdp": Unchanged(Workload(machines=3, steps=480, bits=0.4), script="fsdp", ranks=2),
    "unchanged-far": Unchanged(Workload(machines=8, steps=300), round_trip_ms=100),
    "unchanged-trainer": Unchanged(
        Workload(machines=4, steps=400, step_seconds=0.5, bits=0.64),
        round_trip_ms=100,
        script="trainer",
    ),
}
