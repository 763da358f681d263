"""Benchmark: a machine joins a job with 0.5 GB of weights and 1 GB of AdamW's state.

Two network namespaces run joining_trainer.py under `weightmesh run`: the *donor* trains, and sends
its state to the *joiner*. The join should take at most 1.25 times as long as the link needs for the
bytes, and at most 256 MB of extra memory.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import json
import sys
from dataclasses import dataclass
from pathlib import Path

from job_scenarios import SiteMachines, outputs_of
from machines import address
from rows import Row

MBIT = 1000


@dataclass(frozen=True)
class Join:
    name: str
    local_steps: str = ""
    needs = "networks", "module:torch"

    def measure(self, build: Path) -> list[Row]:
        launcher = sys.executable, "-B", "-m", "weightmesh", "run"
        trainer = Path(__file__).resolve().with_name("joining_trainer.py")
        with SiteMachines((2,), MBIT, uplink_mbit=0) as machines:
            commands = [
                (*launcher, option, trainer, role, machines.folder / "ready", self.local_steps)
                for option, role in (("--replicas=1", "donor"), (f"--join={address(0)}", "joiner"))
            ]
            found = json.loads(outputs_of(machines, commands, build)[1])
        seconds = found["seconds"]
        link_seconds = 8 * found["bytes"] / MBIT / 1e6
        what = "a join by the launcher, 1.5 GB at 1 Gbit/s"
        time = f"against the bytes over the link: {seconds:.1f} against {link_seconds:.1f} s"
        memory = "the joiner's peak beyond model, state and arena"
        memory += ", and the outer step's buffers" if self.local_steps else ""
        return [
            Row(f"{self.name}-time", what, seconds / link_seconds, "less", 1.25, time),
            Row(f"{self.name}-memory", what, found["memory"] / 1e6, "less", 256, memory, unit="MB"),
        ]


JOINS = Join("job-join-plain"), Join("job-join-auto", "auto")
