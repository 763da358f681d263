"""Runs each method of slow_link_trainer.py on four machines. slow_link.sh starts it."""

from __future__ import annotations

import argparse
import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import Dict, List

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python/examples"))

from machines import BUILD, CHECKOUT, Machines

HERE = Path(__file__).resolve().parent
LIGHTHOUSE = CHECKOUT / "build/slow_link/bin/torchft_lighthouse"  # slow_link.sh installs it
REPLICAS = 4
TITLES = {
    "ddp": "DistributedDataParallel",
    "torchft": "torchft, streaming DiLoCo",
    "mesh": 'weightmesh, local_steps="auto"',
}
# Okabe and Ito's colours, which colour-blind readers can tell apart.
COLOURS = {"ddp": "#000000", "torchft": "#d55e00", "mesh": "#0072b2"}
RACE_MBIT = 10
RACE_SECONDS = 180
RACE_STEP_SECONDS = 0.25
# For the last step and the test.
RACE_END_SECONDS = 12
STEPS_SMOOTHED = 24
START_SECONDS_MAX = 180

Steps = List[Dict[str, float]]


def run(method: str, model: str, mbit: int, seconds: float) -> list[Steps]:
    """What each replica has noted of its steps, for `seconds` from the first one on."""
    with Machines(REPLICAS, mbit, queue_ms=100) as machines:
        files = [machines.folder / f"steps-{k}" for k in range(REPLICAS)]
        log_file = machines.folder / "log"
        with log_file.open("w") as log:
            if method == "mesh":
                machines.start_daemons()
            if method == "torchft":
                lighthouse = [sys.executable, LIGHTHOUSE, f"--min_replicas={REPLICAS}"]
                machines.start(0, lighthouse, stdout=log, stderr=log)
            command = sys.executable, "-B", HERE / "slow_link_trainer.py", method, model
            trainers = [
                machines.start(k, [*command, k, machines.folder], stdout=log, stderr=log)
                for k in range(REPLICAS)
            ]
        end, has_begun = time.monotonic() + START_SECONDS_MAX, False
        while time.monotonic() < end and any(each.poll() is None for each in trainers):
            time.sleep(0.5)
            if not has_begun and all(file.exists() for file in files):
                end, has_begun = time.monotonic() + seconds, True
        if not has_begun or any(each.poll() for each in trainers):
            sys.exit(f"{method} does not train:\n{log_file.read_text()[-3000:]}")
        return [list(map(json.loads, file.read_text().split("\n")[:-1])) for file in files]


def mean(replicas: list[Steps], name: str) -> list[float]:
    """For each step that all replicas have taken."""
    return [statistics.mean(each[name] for each in step) for step in zip(*replicas)]


def loss() -> None:
    import matplotlib
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3.6), layout="constrained")
    axes = figure.subplots()
    for method, title in TITLES.items():
        replicas = run(method, "gpt", RACE_MBIT, RACE_SECONDS + RACE_END_SECONDS)
        if not all(each[-1]["test_loss"] for each in replicas):
            sys.exit(f"{method} has not reached the end of its schedule")
        test_loss = statistics.mean(each[-1]["test_loss"] for each in replicas)
        seconds = [each for each in mean(replicas, "seconds") if each <= RACE_SECONDS]
        losses = mean(replicas, "loss")[: len(seconds)]
        # A few early steps are not smoothed, or a slow method would look worse than it is.
        smooth = [
            statistics.mean(losses[k - min(k // 8, STEPS_SMOOTHED) : k + 1])
            for k in range(len(losses))
        ]
        label = f"{title}: {len(losses)} steps, test loss {test_loss:.2f}"
        axes.plot(seconds, smooth, color=COLOURS[method], label=label)
        print(label, flush=True)
    axes.set(xlabel="seconds", ylabel="training loss", xlim=(0, RACE_SECONDS))
    axes.set_title(
        f"A GPT of 0.8 million parameters on {REPLICAS} machines at {RACE_MBIT} Mbit/s\n"
        f"A step computes for {RACE_STEP_SECONDS} s, and every schedule ends after {RACE_SECONDS} s"
    )
    axes.legend(frameon=False)
    axes.grid(alpha=0.3)
    axes.spines[["top", "right"]].set_visible(False)
    with matplotlib.rc_context({"svg.hashsalt": "weightmesh", "svg.fonttype": "none"}):
        figure.savefig(HERE / "slow_link.svg", metadata={"Date": None})


def costs() -> None:
    """Of whole cycles of 30 steps. The first one opens connections and fills buffers."""
    for method in "torchft", "mesh":
        replicas = run(method, "large", mbit=100, seconds=120)
        seconds, sent = mean(replicas, "seconds"), mean(replicas, "sent")
        first, last = 32, len(seconds) - 1 - (len(seconds) - 1 - 32) % 30
        steps = last - first
        memory = max(step["memory"] for each in replicas for step in each)
        print(
            f"{TITLES[method]:32} {1000 * (seconds[last] - seconds[first]) / steps:6.1f} ms and "
            f"{(sent[last] - sent[first]) / steps / 1000:5.0f} kB a step, "
            f"{memory:4.1f} bytes a parameter beyond the model"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("row", choices=["loss", "costs"])
    row = parser.parse_args().row
    package = CHECKOUT / "client/python"
    paths = package, package / "examples", HERE.parent / "links", os.environ.get("PYTHONPATH", "")
    os.environ.update(
        WEIGHTMESH_LIBRARY=str(BUILD / "lib/libweightmesh.so"),
        PYTHONPATH=":".join(map(str, paths)),
        GLOO_SOCKET_IFNAME="wire",
        OMP_NUM_THREADS="1",
    )
    loss() if row == "loss" else costs()


if __name__ == "__main__":
    main()
