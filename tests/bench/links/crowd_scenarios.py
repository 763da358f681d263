"""Benchmark: how a job with local_steps="auto" behaves with 16 to 64 machines on slow links.

Each machine is a network namespace on this host. Each runs large_trainer.py under `weightmesh run`,
so all share the few cores here. The results are the time to start and to average, the steps between
syncs, the daemons' control traffic, and their warnings, of which there should be none.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import json
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path

from job_scenarios import SiteMachines, outputs_of
from large_trainer import Workload
from machines import address
from rows import Row

_LOAD = Workload(layers=2, width=192, words=1000, step_seconds=1, steps=60)
_MBIT = 2


@dataclass(frozen=True)
class Crowd:
    name: str
    count: int

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        launcher = sys.executable, "-B", "-m", "weightmesh", "run"
        trainer = Path(__file__).resolve().with_name("large_trainer.py")
        roles = [f"--replicas={self.count}", *(self.count - 1) * [f"--join={address(0)}"]]
        with SiteMachines([self.count], _MBIT, uplink_mbit=0) as machines:
            script = trainer, "founder", machines.folder / "begun", json.dumps(_LOAD)
            outputs = outputs_of(machines, [[*launcher, role, *script] for role in roles], build)
            errors = "".join(path.read_text() for path in machines.folder.glob("errors-*"))
        results = list(map(json.loads, outputs))
        mean = {key: statistics.mean(each[key] for each in results) for key in results[0]}
        kb_per_s = mean["control_bytes"] / mean["wall_seconds"] / 1000
        # The trainer finds its daemon's pid by a connection that it closes at once. The warning
        # that this causes does not count.
        warnings = errors.count("weightmeshd: warning") - errors.count("closed its attach socket")
        figures = [  # each is (name, figure, unit, bar, detail)
            ("start", mean["start_seconds"], "s", None, "in `Mesh()`"),
            ("local-steps", mean["local_steps"], "steps", None, "from one exchange to the next"),
            ("consensus", mean["consensus_seconds"], "s", None, "a global average"),
            ("warnings", warnings, "", 0, "with false deaths"),
            ("control", kb_per_s, "kB/s", None, "a daemon's calls and answers, with all headers"),
        ]
        what = f'"auto", {self.count} machines, {_MBIT} Mbit/s'
        return [
            Row(f"{self.name}-{name}", what, figure, "less", bar, detail, unit=unit)
            for name, figure, unit, bar, detail in figures
        ]


CROWDS = [Crowd(f"job-crowd-{count}", count) for count in (16, 32, 64)]
