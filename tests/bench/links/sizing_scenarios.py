"""Checks the formulas of client/docs/sizing.md against real jobs with local_steps="auto".

The formulas predict what a job needs from its model's size, step time, link rate and number of
machines. Each job runs in network namespaces, as in large_scenarios.py, and each prediction should
be within 30 % of the measurement. model_bench.py runs the scenarios.
"""

from __future__ import annotations

from pathlib import Path

from large_scenarios import Large
from large_trainer import Workload
from rows import Row

_ERRORS_MAX = dict.fromkeys(["local-steps", "memory-mb", "join-seconds", "gb-an-hour"], 0.3)


def calculate(millions: float, step_seconds: float, mbit: float, machines: int) -> list[float]:
    """Predicts steps between syncs, memory in MB, seconds to join, and GB sent per hour.

    `millions` is the number of weights, in millions.
    """
    return [
        5 * millions / (mbit * step_seconds) * (machines - 1) / machines,
        8 * millions + 30,
        16 * millions / mbit,
        0.4 * mbit,
    ]


class Sizing(Large):
    """Each row is the relative error of a formula."""

    def measure(self, build: Path) -> list[Row]:
        mean, join_seconds = self.run(build)
        gb_per_hour = 3600e-9 * mean["sent_bytes"] / mean["wall_seconds"]
        measured = mean["local_steps"], mean["peak_bytes"] / 1e6, join_seconds, gb_per_hour
        millions = self.load.weights() / 1e6
        calculated = calculate(millions, self.load.step_seconds, self.mbit, self.founders)
        rows = []
        for (name, bar), real, guess in zip(self.rows.items(), measured, calculated):
            error = abs(guess / real - 1)
            detail = f"{guess:.1f} calculated, {real:.1f} measured"
            rows.append(Row(f"{self.name}-{name}", self.describe(), error, "less", bar, detail))
        return rows


def _sizing(load: Workload, machines: int, mbit: int) -> Sizing:
    joined = load._replace(joiner="last")
    return Sizing(f"job-sizing-{load.weights() / 1e6:.0f}m", joined, _ERRORS_MAX, machines, mbit)


SIZINGS = (
    _sizing(
        Workload(layers=12, width=768, words=50257, step_seconds=1, steps=70), machines=3, mbit=40
    ),
    _sizing(
        Workload(layers=6, width=512, words=16000, step_seconds=0.5, steps=130), machines=4, mbit=10
    ),
    _sizing(
        Workload(layers=4, width=384, words=8000, step_seconds=0.25, steps=240), machines=8, mbit=5
    ),
)
