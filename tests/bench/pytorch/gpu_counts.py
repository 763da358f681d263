"""Counts on the driver's double what mesh.step(loss) asks of a GPU, with "auto" on a fast link.

The model has the 148 tensors of GPT-2. Two replicas are threads with one daemon, and the second has
its model on the CPU. The link counts as fast because each step begins only when all exchanges have
ended. So every weight is exchanged in every second step, which is the most.
"""

# The *double* is the mock CUDA driver in tests/gpu_double, which runs on the CPU. Its timings mean
# nothing, so this benchmark counts what would be slow on a real GPU: the waits for a stream, and
# the bytes between host and GPU. With local_steps="auto", replicas train on their own, and merge
# their updates into a shared *global model* in the background. `global_memory` says where that
# model is kept. A row's *bar* is its upper limit.

from __future__ import annotations

import argparse
import os
import sys
import threading
import time
from pathlib import Path
from typing import TYPE_CHECKING
from collections.abc import Iterator

import torch

sys.path[:0] = [str(Path(__file__).parents[2] / name) for name in ("python", "bench/links")]

import gpus  # noqa: E402
from meshes import SECONDS_MAX, MeshTest, in_threads  # noqa: E402
from rows import Row  # noqa: E402

if TYPE_CHECKING:
    from weightmesh import Mesh
    from weightmesh._native.library import Totals

FIRST_STEPS = 6  # they bring the global model to the GPU, and are not counted
STEPS = 6
RUN_STEPS = 80  # so short a run has 2 local steps, however slow the kernels of the double are
STEP_SECONDS = 10
WAITS_MAX = 6
# The limits on bytes over the bus per weight and step, by global_memory. If the global model is on
# the host, each exchange reads its 4 bytes once.
BYTES_MAX = {"cuda": 1.5, "host": 3.5}
CASES = {
    "fp32": (torch.float32, "cuda"),
    "bf16": (torch.bfloat16, "cuda"),
    "host": (torch.float32, "host"),
}


def gpt2(width: int, dtype: torch.dtype, device: str) -> torch.nn.Module:
    norm = [(width,)] * 2
    layer = [*norm, (3 * width, width), (3 * width,), (width, width), (width,)]
    layer += [*norm, (4 * width, width), (4 * width,), (width, 4 * width), (width,)]
    shapes = [(50257 * width // 768, width), (1024 * width // 768, width), *12 * layer, *norm]
    torch.manual_seed(1)
    return torch.nn.ParameterList((torch.rand(x) + 1).to(device, dtype) for x in shapes)


def await_exchanges(mesh: Mesh) -> None:
    """Waits until this process's threads are idle and the count of updates stays the same."""
    updates, seconds = -1, 0.0
    while updates != mesh._replica.look().updates or time.process_time() > seconds + 0.01:
        updates, seconds = mesh._replica.look().updates, time.process_time()
        time.sleep(0.15)


def rows(name: str, width: int) -> Iterator[Row]:
    replicas = MeshTest()
    together = threading.Barrier(2, timeout=10 * SECONDS_MAX)

    def work(mesh: Mesh, model: torch.nn.ParameterList) -> tuple[list[gpus.AllWork], Totals]:
        optimizer = torch.optim.SGD(model.parameters(), lr=0.01, foreach=True)
        counts = []
        for value in model:
            value.grad = torch.rand_like(value)
        for _ in mesh.until(FIRST_STEPS + STEPS, total=RUN_STEPS):
            optimizer.step()
            loss = model[-1].sum()
            together.wait()
            await_exchanges(mesh)
            together.wait()
            # A slower replica would take two rounds in a step, and the barrier would block it.
            replicas.clock.seconds += STEP_SECONDS
            with gpus.AllWork() as counted:
                mesh.step(loss)
            counts.append(counted)
        return counts[FIRST_STEPS:], mesh._replica.look()

    dtype, memory = CASES[name]
    models = [gpt2(width, dtype, device) for device in ("cuda", "cpu")]
    parameters = sum(value.numel() for value in models[0].parameters())

    def train(k: int) -> tuple[list[gpus.AllWork], Totals]:
        global_memory = memory if k == 0 else None
        options = {"local_steps": "auto", "start_step": 0, "global_memory": global_memory}
        with replicas.mesh(models[k], f"r{k}", replicas_min=2, **options) as mesh:
            return work(mesh, models[k])

    try:
        replicas.setUp()
        counts, totals = in_threads(train, 0, 1)[0]
    finally:
        replicas.doCleanups()
    waits = [each.waits for each in counts]
    operators = sum(each.operators for each in counts) / STEPS
    detail = f"{min(waits)} to {max(waits)}; {operators:.0f} operators of PyTorch"
    what = "waits for the GPU in a step"
    yield Row(
        f"global-waits-{name}", what, sum(waits) / STEPS, "less", WAITS_MAX, detail, unit="waits"
    )
    detail = f"{parameters:,} parameters, {totals.local_steps} local steps, {totals.bits} bits"
    crossed = sum(each.bus_bytes for each in counts) / STEPS / parameters
    what = "over the bus, for a parameter and step"
    yield Row(f"global-bus-{name}", what, crossed, "less", BYTES_MAX[memory], detail, unit="bytes")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="rows whose name begins with this")
    parser.add_argument("--json", default=os.devnull, help="append the rows to this file")
    parser.add_argument("--width", type=int, default=768, help="GPT-2's 768 needs several GB")
    parser.add_argument("--check", action="store_true", help="fail if a row misses its bar")
    options = parser.parse_args()
    torch.set_num_threads(1)
    names = [name for name in CASES if options.only.endswith(name)] or CASES
    with open(options.json, "a") as file:
        for row in (row for name in names for row in rows(name, options.width)):
            if row.name.startswith(options.only):
                print(row.as_text(), flush=True)
                print(row.as_json(), file=file)
            if options.check and not 0 < row.figure <= (row.bar or 0):
                sys.exit(1)


if __name__ == "__main__":
    main()
