"""Stores the results of slow_link.py, and makes its table and its chart of loss over time.

slow_link.py is the benchmark that compares training methods on slow links. Each run that is worth
keeping is one line of slow_link.jsonl. The report shows the best run of each method.
"""

from __future__ import annotations

import fcntl
import json
from pathlib import Path
from typing import Any

from slow_link_task import Task, Workload

Run = dict[str, Any]

_RUNS = Path(__file__).resolve().with_name("slow_link.jsonl")
# Titles, and Okabe and Ito's colours, which colour-blind readers can tell apart.
_LINES = {
    "auto": ('weightmesh, "auto"', {"color": "#0072b2", "linewidth": 2.8}),
    "ideal": ("DDP on an infinite link", {"color": "#777777", "linestyle": "--"}),
    "alone": ("one machine", {"color": "#000000"}),
    "ddp": ("DDP", {"color": "#cc79a7"}),
    "powersgd": ("DDP with PowerSGD", {"color": "#009e73"}),
    "diloco": ("torchft, DiLoCo", {"color": "#e69f00"}),
    "streaming": ("torchft, streaming DiLoCo", {"color": "#d55e00"}),
}


def keep(run: Run) -> None:
    """Stores a run. It replaces an earlier one with the same method, settings and seed."""
    with _RUNS.open("a+") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        file.seek(0)
        runs = {(_command(each), each["seed"]): each for each in [*map(json.loads, file), run]}
        file.truncate(0)
        file.writelines(json.dumps(runs[key]) + "\n" for key in sorted(runs))


def report() -> None:
    runs = [json.loads(line) for line in _RUNS.read_text().splitlines()]
    runs = sorted((run for run in runs if "curve" in run), key=lambda run: run["loss"])
    best = []
    print("| arguments | settings tried | loss | steps | seconds | link in use |")
    print("|---" * 6 + "|")
    for line in _LINES:
        own = [run for run in runs if _line(run) == line and run["seed"] == Workload.seed]
        for run in own[:1]:
            best.append(run)
            busy = f"{100 * run['link_busy']:.0f} %" if "link_busy" in run else ""
            figures = f"{run['loss']:.3f} | {run['steps']:.0f} | {run['seconds']:.0f}"
            print(f"| `{_command(run)}` | {len(own)} | {figures} | {busy} |")
    _draw(sorted(best, key=lambda run: -run["loss"]))


def _command(run: Run) -> str:
    flags = (f"--{name.replace('_', '-')} {value:g}" for name, value in run["settings"].items())
    return " ".join([run["method"], *flags])


def _line(run: Run) -> str:
    """Returns the key of the run's line in the chart."""
    return "streaming" if run["settings"].get("fragments", 1) > 1 else str(run["method"])


def _draw(runs: list[Run]) -> None:
    import matplotlib
    from matplotlib.figure import Figure

    figure = Figure(figsize=(8.5, 4), layout="constrained")
    axes = figure.subplots()
    for run in runs:
        title, style = _LINES[_line(run)]
        axes.plot(*zip(*run["curve"]), label=f"{run['loss']:.2f}  {title}", **style)
    axes.set(xlabel="seconds", ylabel="test loss", xlim=(0, None), ylim=(1.5, 3.5))
    figure.suptitle(
        f"{Workload.machines} machines with links of {Task(Workload()).mbit:.2f} Mbit/s\n"
        "A model of 1.3 million weights; each rival with the best of two or three settings",
        fontsize=11,
    )
    axes.legend(frameon=False, loc="center left", bbox_to_anchor=(1, 0.5))
    axes.grid(alpha=0.3)
    axes.spines[["top", "right"]].set_visible(False)
    with matplotlib.rc_context({"svg.hashsalt": "weightmesh", "svg.fonttype": "none"}):
        figure.savefig(_RUNS.with_suffix(".svg"), metadata={"Date": None})
