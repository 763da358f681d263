"""What machines are worth: prints the tables that LOSS.md explains, in some hours of one core.

loss     each task at a fixed total batch: one machine, DDP, and the mesh by `weightmesh run`
speedup  a fixed batch on each machine: how many times as many steps one tuned machine needs
stress   a rate that is four times too high, SGD with momentum, and kills

The fine-tuning needs `pip install peft timm scikit-learn transformers`, and downloads three models.
"""

from __future__ import annotations

import argparse
import json
import math
import os
import statistics
import subprocess
import sys
import tempfile
from pathlib import Path
from collections.abc import Iterable

HERE = Path(__file__).resolve().parent
CHECKOUT = HERE.parents[2]
EXAMPLES = CHECKOUT / "client/python/examples"
sys.path[:0] = [str(CHECKOUT / "client/python"), str(EXAMPLES)]

import torch  # noqa: E402
from worth_tasks import TASKS  # noqa: E402
from worth_trainer import MESHES, Run  # noqa: E402

# One machine of the speedup. The search for the best rate begins at this one. The recipe's weight
# decay would harm its long runs, and so flatter the others.
ONE_MACHINE = Run("letters", "single", 1, batch=16, steps=4000, rate=0.005, seed=0, has_decay=False)
LOCAL_STEPS = 5, 20, 100
LONGER_MAX = 32  # one machine trains up to this many times as long as the others
PRETRAINED_REPLICAS_MAX = 4  # more do not fit into the memory of a small machine
SGD_RATE = 0.3
SECONDS_MAX = 7200


class Runner:
    """Trains with the package and the release build of `checkout`."""

    def __init__(self, options: argparse.Namespace) -> None:
        self._seeds = options.seeds
        self._kept = options.results  # a file with one [name of a run, loss] per line, or None
        self._checkout = options.checkout.resolve()
        self._known: dict[str, float] = {}
        if self._kept and self._kept.exists():
            self._known.update(map(json.loads, self._kept.read_text().splitlines()))

    def loss(self, run: Run) -> float:
        """The mean over the seeds."""
        return statistics.mean(self._once(run._replace(seed=seed)) for seed in self._seeds)

    def _once(self, run: Run) -> float:
        name = repr(run) + (f" of {self._checkout.name}" if run.method in MESHES else "")
        if name not in self._known:
            self._known[name] = self._train(run)
            if self._kept:
                with self._kept.open("a") as file:
                    print(json.dumps([name, self._known[name]]), file=file)
        return self._known[name]

    def _train(self, run: Run) -> float:
        task = TASKS[run.task]
        build = self._checkout / "build/release"
        environment = {
            **os.environ,
            "OMP_NUM_THREADS": "1",
            "MALLOC_MMAP_THRESHOLD_": str(2**30),  # page faults would take a third of a step
            "MALLOC_TRIM_THRESHOLD_": str(2**30),
            "PYTHONPATH": os.pathsep.join([str(self._checkout / "client/python"), *sys.path[1:]]),
            "WEIGHTMESH_LIBRARY": str(build / "lib/libweightmesh.so"),
            "WEIGHTMESH_PROGRAMS": str(build / "bin"),
        }
        launcher = []
        if run.method in MESHES:
            launcher += ["-m", "weightmesh", "run", f"--local={run.replicas}"]
            if run.kill_every:
                launcher.append(f"--max-restarts={run.steps}")
        data = task.data()
        model = task.model().eval()
        with tempfile.TemporaryDirectory(prefix="weightmesh-") as name:
            folder = Path(name)
            torch.save(data, folder / "data.pt")
            (folder / "run.json").write_text(json.dumps(run))
            command = [*launcher, str(HERE / "worth_trainer.py"), name]
            subprocess.run(
                [sys.executable, "-B", *command],
                env=environment,
                stdout=sys.stderr,
                timeout=SECONDS_MAX,
                check=True,
            )
            model.load_state_dict(torch.load(folder / "model.pt")["model"])
            seen = [json.loads(file.read_text()) for file in folder.glob("seen-*")]
        with torch.no_grad():
            tested = task.draw(data[1], task.tested, torch.Generator().manual_seed(5))
            loss = float(task.loss(model, *tested))
        summary = f"{run}: {loss:.4f}"
        if seen:
            local_steps, bits = zip(*seen)
            summary += f", {statistics.median(local_steps):.0f} local steps"
            summary += f", {max(bits):.3f} bits a weight and step on the busiest link"
        print(summary, file=sys.stderr)
        return loss


def usual_run(name: str) -> Run:
    """DDP averages the gradients of all replicas, so one process with their batch computes it."""
    task = TASKS[name]
    return Run(name, "single", 1, task.batch, task.steps, task.rate, seed=0)


def print_row(cells: Iterable[object], is_head: bool = False) -> None:
    texts = [f"{cell:.3f}" if isinstance(cell, float) else str(cell) for cell in cells]
    if is_head:
        print()
    print("| " + " | ".join(texts) + " |", flush=True)
    if is_head:
        print("|---" * len(texts) + "|")


def print_losses(runner: Runner, options: argparse.Namespace) -> None:
    print_row(["task", "replicas", "one machine", "DDP", *options.methods], is_head=True)
    for name in options.tasks:
        ddp = usual_run(name)
        for count in options.replicas:
            if TASKS[name].is_pretrained and count > PRETRAINED_REPLICAS_MAX:
                continue
            runs = [ddp._replace(batch=ddp.batch // count), ddp]
            runs += [ddp._replace(method=method, replicas=count) for method in options.methods]
            print_row([name, count, *map(runner.loss, runs)])


def speedup_of(loss: float, alone: list[float]) -> float:
    """How many times as long one machine must train to reach `loss`.

    `alone` has its losses after 1, 2, 4, ... times as long. The exponent is interpolated linearly.
    """
    k = min(sum(loss < each for each in alone[1:]), len(alone) - 2)
    part = (alone[k] - loss) / (alone[k] - alone[k + 1])
    return math.pow(2, k + part)


def tuned(runner: Runner, run: Run, accumulates: bool = False) -> Run:
    """`run` with a rate, and perhaps a batch, that is better than half and twice as much."""
    while True:
        choices = [run._replace(rate=run.rate * by) for by in (1, 0.5, 2)]
        for batch in (run.batch // 2, run.batch * 2):
            if accumulates and batch >= ONE_MACHINE.batch:
                choices.append(run._replace(batch=batch, steps=run.steps * run.batch // batch))
        best = min(choices, key=runner.loss)
        if best == run:
            return run
        run = best


def with_local_steps(ddp: Run, count: int, local_steps: int) -> Run:
    """The mesh on a link that allows about so many, at 2.5 bits a weight in both phases."""
    bits = 5 / local_steps * (count - 1) / count
    return ddp._replace(method="auto-slow", replicas=count, slow_link_bits=bits)


def print_speedups(runner: Runner, options: argparse.Namespace) -> None:
    rows = {}
    ddp = ONE_MACHINE
    for count in options.replicas:
        ddp = tuned(runner, ddp._replace(batch=count * ONE_MACHINE.batch))
        runs = [ddp, *(with_local_steps(ddp, count, each) for each in LOCAL_STEPS)]
        rows[count] = list(map(runner.loss, runs))
    best = min(map(min, rows.values()))
    # Double one machine's training until it reaches the best loss of the table, or LONGER_MAX.
    alone = [tuned(runner, ONE_MACHINE, accumulates=True)]
    while len(alone) < 2 or (runner.loss(alone[-1]) > best and 2 ** len(alone) <= LONGER_MAX):
        alone.append(tuned(runner, alone[-1]._replace(batch=2 * alone[-1].batch), accumulates=True))
    curve = list(map(runner.loss, alone))
    print_row(["time of one machine", *(2**k for k in range(len(alone)))], is_head=True)
    print_row(["loss", *curve])
    print_row(["machines", "DDP", *(f"{each} local steps" for each in LOCAL_STEPS)], is_head=True)
    for count, losses in rows.items():
        print_row([count, *(f"{speedup_of(loss, curve):.1f} ({loss:.3f})" for loss in losses)])


def print_stress(runner: Runner, options: argparse.Namespace) -> None:
    print_row(["task", "trouble", "DDP", *options.methods], is_head=True)
    for name in (each for each in options.tasks if not TASKS[each].is_pretrained):
        usual = usual_run(name)
        troubles = {
            "none": usual,
            "a rate four times too high": usual._replace(rate=4 * usual.rate),
            "SGD with momentum": usual._replace(rate=SGD_RATE, has_sgd=True),
            "one is killed every 100 steps": usual._replace(kill_every=100),
        }
        for trouble, run in troubles.items():
            meshes = [run._replace(method=each, replicas=8) for each in options.methods]
            print_row([name, trouble, *map(runner.loss, [run._replace(kill_every=0), *meshes])])


TABLES = {"loss": print_losses, "speedup": print_speedups, "stress": print_stress}


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", nargs="+", choices=TABLES, default=list(TABLES))
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument(
        "--methods", nargs="*", choices=[*MESHES, "muon"], default=["auto", "auto-slow"]
    )
    parser.add_argument(
        "--replicas", nargs="+", type=int, choices=[2, 4, 8, 16], default=[2, 4, 16]
    )
    parser.add_argument("--seeds", nargs="+", type=int, default=[1, 2])
    parser.add_argument("--checkout", type=Path, default=CHECKOUT, help="another one, with a build")
    parser.add_argument("--results", type=Path, help="a file that keeps losses, for a later call")
    options = parser.parse_args()
    torch.set_num_threads(1)
    runner = Runner(options)
    for name in options.only:
        TABLES[name](runner, options)


if __name__ == "__main__":
    main()
