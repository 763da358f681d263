"""What mesh.step() costs by host copies: its time, and the bytes that cross the bus.

Two replicas are threads with one daemon, and the second has its model on the CPU. On the driver's
double the bus is a copy in host memory, so only the package's own overhead shows.
"""

# If the library cannot work on GPU memory directly, as with an old driver, the Python package syncs
# through copies of the weights in host memory. This benchmark forces that fallback, and compares it
# with a model on the CPU. The *double* is the mock CUDA driver in tests/gpu_double, which runs on
# the CPU.

import argparse
import logging
import os
import statistics
import sys
import time
from pathlib import Path

import torch

sys.path[:0] = [str(Path(__file__).parents[2] / name) for name in ("python", "bench/links")]

import gpus  # noqa: E402
from meshes import MeshTest  # noqa: E402
from rows import Row  # noqa: E402

STEPS = 10
TENSORS = 8
CASES = {
    "fp32": (torch.float32, {}),
    "bf16": (torch.bfloat16, {}),
    "streaming": (torch.float32, {"local_steps": STEPS, "fragments": STEPS, "local_steps_from": 0}),
}


def measure(device, elements, dtype, settings):
    """The median seconds of a step, and its bytes over the bus."""

    def work(mesh, _):
        seconds = []
        for _ in range(2 * STEPS):
            began = time.perf_counter()
            mesh.step()
            seconds.append(time.perf_counter() - began)
        with gpus.Work() as counted:
            for _ in range(STEPS):
                mesh.step()
        return statistics.median(seconds[STEPS:]), (counted.to_host + counted.to_gpu) / STEPS

    values = torch.randn(TENSORS, elements // TENSORS, dtype=dtype)
    models = [torch.nn.ParameterList(x.to(k, copy=True) for x in values) for k in (device, "cpu")]
    replicas = MeshTest()
    try:
        replicas.setUp()
        with gpus.old_driver():
            return replicas.train(models, work, **settings)[0]
    finally:
        replicas.doCleanups()


def rows(name, elements, turns, case):
    pairs = [[measure(k, elements, *case) for k in ("cpu", "cuda")] for _ in range(turns)]
    cpu_runs, gpu_runs = zip(*pairs)
    on_cpu = min(seconds for seconds, _ in cpu_runs)
    by_copies = min(seconds for seconds, _ in gpu_runs)
    where = "the driver's double" if gpus.IS_DOUBLE else torch.cuda.get_device_name()
    detail = f"{1000 * by_copies:.1f} ms on {where}, {1000 * on_cpu:.1f} ms on the CPU"
    yield Row(name, "a step", by_copies / on_cpu, "less", None, detail, "a model on the CPU")
    what = "over the bus, for a parameter and step"
    _, bus_bytes = gpu_runs[0]
    yield Row(f"{name}-bus", what, bus_bytes / elements, "less", None, what, unit="bytes")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--only", default="", help="rows whose name begins with this")
    parser.add_argument("--json", default=os.devnull, help="append the rows to this file")
    parser.add_argument("--smoke", action="store_true", help="a tiny model, once")
    options = parser.parse_args()
    logging.getLogger("weightmesh").setLevel(logging.ERROR)
    torch.set_num_threads(1)
    elements = 8000 if options.smoke else 8_000_000
    turns = 1 if options.smoke else 3
    with open(options.json, "a") as file:
        for name, case in CASES.items():
            if f"host-copies-{name}-bus".startswith(options.only):
                for row in rows(f"host-copies-{name}", elements, turns, case):
                    print(row.as_text(), flush=True)
                    print(row.as_json(), file=file)


if __name__ == "__main__":
    main()
