"""Whether the outer step does harm: the test loss of the examples' GPT, in pairs of runs.

usual     30 local steps, 4 replicas: against the release before, which --before names
steep-2   the same at four times the best learning rate, 2 replicas: against no outer step
steep-4   the same with 4 replicas
many      "auto", 16 replicas: against the default mode at the same learning rate. A step sleeps for
          0.25 s, because only beside such a step is a link fast

The exit status is 1 if a row misses its bar. All rows take about an hour of one core.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[2]
STREAMING = "--local-steps=30 --fragments=10 --wire=mod4 --peers=2"
STEEP = f"{STREAMING} --lr=0.032"
NO_OUTER_STEP = "--outer-rate=1 --outer-momentum=0"
MANY = "--batch=3 --lr=0.008"  # the total batch of four replicas


class Row(NamedTuple):
    replicas: int
    measured: str  # options of char_gpt.py
    baseline: str
    bar: float  # for the mean difference in loss


ROWS = {
    "usual": Row(4, STREAMING, STREAMING, 0.01),
    "steep-2": Row(2, STEEP, f"{STEEP} {NO_OUTER_STEP}", 0.02),
    "steep-4": Row(4, STEEP, f"{STEEP} {NO_OUTER_STEP}", 0.02),
    "many": Row(16, f"{MANY} --local-steps=auto --sleep=0.25", MANY, 0.02),
}


def train(checkout: Path, replicas: int, options: str) -> float:
    command = [sys.executable, str(HERE / "gpt_run.py"), str(checkout), str(replicas)]
    return float(subprocess.check_output(command + options.split()))


def baseline(checkout: Path, replicas: int, options: str, kept: Path | None) -> float:
    """As `train`. The file `kept` holds the losses of earlier runs."""
    losses = json.loads(kept.read_text()) if kept and kept.exists() else {}
    name = f"{checkout} {replicas} {options}"
    if name not in losses:
        losses[name] = train(checkout, replicas, options)
        if kept:
            kept.write_text(json.dumps(losses, indent=1))
    return float(losses[name])


def measure(name: str, options: argparse.Namespace) -> bool:
    """Prints the row, and returns whether it meets its bar."""
    row, differences = ROWS[name], []
    before = (options.before or CHECKOUT).resolve()
    for seed in options.seeds:
        base = baseline(before, row.replicas, f"{row.baseline} --seed={seed}", options.baselines)
        loss = train(CHECKOUT, row.replicas, f"{row.measured} --seed={seed}")
        print(f"{name}, seed {seed}: {loss:.4f} against {base:.4f}", flush=True)
        differences.append(loss - base)
    mean = statistics.mean(differences)
    verdict = "met" if mean <= row.bar else "missed"
    print(f"{name}: {mean:+.4f} in the mean; the bar of {row.bar:+.2f} is {verdict}", flush=True)
    return mean <= row.bar


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=ROWS, default=list(ROWS))
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2, 3])
    parser.add_argument("--before", type=Path, help="a built checkout, which runs the baselines")
    parser.add_argument("--baselines", type=Path, help="a file that keeps their losses")
    options = parser.parse_args()
    if "usual" in options.only and options.before is None:
        parser.error("the row `usual` needs --before")
    met = [measure(name, options) for name in options.only]
    sys.exit(0 if all(met) else 1)


if __name__ == "__main__":
    main()
