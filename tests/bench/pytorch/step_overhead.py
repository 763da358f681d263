"""Measures the processor time that weightmesh adds to a step on the training thread.

A GPU waits while that thread is busy. The models have many tiny tensors, so that the figures show
the work for each step and each tensor, and not the arithmetic. Four machines share this computer.

The rows `python-ddp-` run one unchanged script under torchrun and under `weightmesh run --ddp`, and
give the difference. The rows `python-mesh-` give the time of Mesh.step in a script with a Mesh.
"""

from __future__ import annotations

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Callable, NamedTuple
from collections.abc import Iterator

import torch
import torch.distributed as dist
from torch import nn

CHECKOUT = Path(__file__).resolve().parents[3]
sys.path.insert(0, str(CHECKOUT / "tests/bench/links"))

from rows import Row  # noqa: E402

MACHINES = 4
WIDTH = 16
STEPS = 100
EVALUATIONS = 9
EVALUATION_RATIO_MAX = 2
Figures = dict[str, float]  # milliseconds, by the name of a row


class Case(NamedTuple):
    """A model of `tensors` trained tensors. `bar` is the limit in milliseconds."""

    tensors: int
    bar: float | None = None
    dtype: torch.dtype = torch.float32
    norm: Callable[[int], nn.Module] = nn.LayerNorm
    frozen: int = 0  # further tensors, like the base model of LoRA
    is_sharded: bool = False
    local_steps: str | None = "auto"  # for a Mesh

    def model(self) -> nn.Module:
        trained = [self.norm(WIDTH) for _ in range(self.tensors // 2)]
        frozen = [nn.LayerNorm(WIDTH).requires_grad_(False) for _ in range(self.frozen // 2)]
        ends = nn.Linear(WIDTH, WIDTH), nn.Linear(WIDTH, WIDTH)
        return nn.Sequential(ends[0], *trained, *frozen, ends[1]).to(self.dtype)


DDP_CASES = {
    "python-ddp-20": Case(20, bar=1),
    "python-ddp-400": Case(400, bar=3),
    "python-ddp-bf16": Case(400, dtype=torch.bfloat16),
    "python-ddp-frozen": Case(400, frozen=800),
    "python-ddp-batch-norm": Case(400, norm=nn.BatchNorm1d),
    "python-ddp-fsdp2": Case(400, is_sharded=True),
}
MESH_CASES = {
    "python-mesh-auto": Case(10_000, bar=15),
    "python-mesh-bf16": Case(10_000, dtype=torch.bfloat16),
    "python-mesh-gossip": Case(10_000, local_steps=None),
}


def median_ms(work: Callable[[], object], repeats: int, clock: Callable[[], float]) -> float:
    seconds = []
    for _ in range(repeats):
        began = clock()
        work()
        seconds.append(clock() - began)
    return 1000 * statistics.median(seconds)


def train_unchanged(name: str) -> Figures:
    """The script of each rank under both launchers."""
    from torch.distributed.fsdp import fully_shard

    case = DDP_CASES[name]
    dist.init_process_group("gloo")
    torch.manual_seed(0)
    model = case.model()
    if case.is_sharded:
        fully_shard(model, mesh=dist.device_mesh.init_device_mesh("cpu", (MACHINES,)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    trained = [each for each in model.parameters() if each.requires_grad]
    optimizer = torch.optim.AdamW(trained, foreach=True)
    torch.manual_seed(1 + dist.get_rank())
    test = torch.randn(1000, WIDTH, dtype=case.dtype)

    def step() -> None:
        batch = torch.randn(4, WIDTH, dtype=case.dtype)
        nn.functional.mse_loss(model(batch), batch.roll(1, 1)).backward()
        optimizer.step()
        optimizer.zero_grad()

    def step_and_evaluate() -> None:
        step()
        model.eval()
        with torch.no_grad():
            model(test)
        model.train()

    step()
    # A sync comes only every few steps, so each sample has several.
    figures = {"step": median_ms(lambda: [step() for _ in range(4)], STEPS // 4, time.thread_time)}
    figures["evaluation"] = median_ms(step_and_evaluate, EVALUATIONS, time.perf_counter)
    dist.destroy_process_group()
    return {**figures, "step": figures["step"] / 4}


def train_with_mesh(name: str) -> Figures:
    """The script of each replica. Random gradients stand in for the passes."""
    import weightmesh

    case = MESH_CASES[name]
    torch.manual_seed(0)
    model = case.model()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    parameters = list(model.parameters())
    gradients = torch.empty(sum(map(torch.numel, parameters)), dtype=case.dtype)
    for each, part in zip(parameters, gradients.split(list(map(torch.numel, parameters)))):
        each.grad = part.view_as(each)
    seconds = []
    with weightmesh.Mesh(model, local_steps=case.local_steps, state={"adam": optimizer}) as mesh:
        torch.manual_seed(mesh.seed)
        for _ in mesh.until(STEPS, total=100 * STEPS):
            gradients.normal_()
            optimizer.step()
            began = time.thread_time()
            mesh.step()
            seconds.append(time.thread_time() - began)
    fours = [statistics.mean(seconds[k : k + 4]) for k in range(0, len(seconds), 4)]
    return {"step": 1000 * statistics.median(fours), "mean": 1000 * statistics.mean(seconds)}


def launch(name: str, *launcher: str) -> Figures:
    """Runs this file as a training script under `launcher`, and returns the figures of rank 0."""
    build = os.environ.get("WEIGHTMESH_BUILD", CHECKOUT / "build/release")
    environment = {
        "PYTHONPATH": f"{CHECKOUT}/client/python",
        **os.environ,
        "OMP_NUM_THREADS": "1",
        "WEIGHTMESH_LIBRARY": f"{build}/lib/libweightmesh.so",
        "WEIGHTMESH_PROGRAMS": f"{build}/bin",
    }
    command = [sys.executable, "-B", "-m", *launcher, str(Path(__file__).resolve())]
    with tempfile.TemporaryDirectory() as folder:
        job = subprocess.run(
            [*command, "--train", name], env=environment, cwd=folder, capture_output=True, text=True
        )
        if job.returncode:
            sys.exit(job.stdout + job.stderr)
        figures: Figures = json.loads(Path(folder, "figures").read_text())
    return figures


def ddp_rows(name: str) -> Iterator[Row]:
    torchrun = "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1"
    baseline = launch(name, *torchrun, f"--nproc-per-node={MACHINES}")
    own = launch(name, "weightmesh", "run", "--ddp", f"--local={MACHINES}")
    what = "processor time that a step adds on the training thread"
    detail = f"{own['step']:.2f} ms, and {baseline['step']:.2f} under torchrun"
    added = own["step"] - baseline["step"]
    yield Row(name, what, added, "less", DDP_CASES[name].bar, detail, unit="ms")
    what, ratio = "a step with an evaluation", own["evaluation"] / baseline["evaluation"]
    detail = f"{own['evaluation']:.1f} ms, and {baseline['evaluation']:.1f} under torchrun"
    bar = EVALUATION_RATIO_MAX if name == "python-ddp-400" else None
    yield Row(f"{name}-eval", what, ratio, "less", bar, detail, against="torchrun", unit="x")


def mesh_rows(name: str) -> Iterator[Row]:
    case, own = MESH_CASES[name], launch(name, "weightmesh", "run", "--local=2")
    what = "processor time of Mesh.step on the training thread"
    # The checks for common mistakes are frequent at first, and get ever rarer.
    detail = f"{case.tensors:,} tensors; the first {STEPS} steps average {own['mean']:.0f} ms"
    yield Row(name, what, own["step"], "less", case.bar, detail, unit="ms")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="rows whose name begins with this")
    parser.add_argument("--json", default=os.devnull, help="append the rows to this file")
    parser.add_argument("--train", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if name := options.train:
        figures = train_unchanged(name) if name in DDP_CASES else train_with_mesh(name)
        if os.environ.get("RANK", os.environ.get("WEIGHTMESH_LOCAL_REPLICA")) == "0":
            Path("figures").write_text(json.dumps(figures))
        return
    with open(options.json, "a") as file:
        for name in (x for x in (*DDP_CASES, *MESH_CASES) if x.startswith(options.only)):
            for row in ddp_rows(name) if name in DDP_CASES else mesh_rows(name):
                print(row.as_text(), flush=True)
                print(row.as_json(), file=file)


if __name__ == "__main__":
    main()
