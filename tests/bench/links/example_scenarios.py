"""Benchmark: the accuracy that the C++ example trainer reaches with "auto" over slow links.

Sixteen network namespaces with links of 1 Mbit/s each run letter_trainer under `weightmesh run`. A
step is paced to 100 ms, and the run ends with an exact average (a *consensus*).

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import json
import statistics
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from job_scenarios import SiteMachines, outputs_of
from machines import address
from rows import Row

_COUNT = 16
_MBIT = 1
_PACE_MS = 100
_SEEDS = 1, 2


@dataclass(frozen=True)
class LetterTrainer:
    """Its default recipe with one of its optimizers. Figures are means over machines and seeds."""

    name: str
    optimizer: str

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        results = [result for seed in _SEEDS for result in self._train(build, seed)]
        if not all(each["agreed"] for each in results):
            raise RuntimeError("the replicas have not agreed")
        accuracy, seconds, local_steps = (
            statistics.mean(each[key] for each in results)
            for key in ("accuracy", "seconds", "local_steps")
        )
        what = f"letter_trainer on {_COUNT} machines at {_MBIT} Mbit/s: accuracy"
        detail = f"{seconds:.1f} s with the consensus; {local_steps:.0f} local steps in the end"
        return [Row(self.name, what, 100 * accuracy, "more", None, detail, unit="%")]

    def _train(self, build: Path, seed: int) -> list[dict[str, Any]]:
        launcher = sys.executable, "-B", "-m", "weightmesh", "run"
        roles = [f"--replicas={_COUNT}", *[f"--join={address(0)}"] * (_COUNT - 1)]
        trainer = [build.resolve() / "bin/letter_trainer", "--local-steps=auto", "--consensus=1e-6"]
        trainer += [f"--optimizer={self.optimizer}", f"--pace-ms={_PACE_MS}", f"--seed={seed}"]
        with SiteMachines([_COUNT], _MBIT, uplink_mbit=0) as machines:
            files = [machines.folder / f"result-{k}" for k in range(_COUNT)]
            commands = [
                [*launcher, role, *trainer, f"--result={file}"] for role, file in zip(roles, files)
            ]
            outputs_of(machines, commands, build)
            return [json.loads(file.read_text()) for file in files]


EXAMPLES = LetterTrainer("example-adamw", "adamw"), LetterTrainer("example-lars", "lars")
