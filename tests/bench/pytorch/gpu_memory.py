"""Measures the GPU memory that `weightmesh run --ddp` needs beyond torchrun, on the mock driver.

Usage: tests/gpu_double/with_pytorch.sh build/release --nccl python gpu_memory.py [MILLION_WEIGHTS]

Two machines of two ranks train and average. They are compared with one such machine under torchrun,
because shards stay within a machine. It counts what PyTorch and the library have allocated.
"""

from __future__ import annotations

import gc
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

CHECKOUT = Path(__file__).resolve().parents[3]
STEPS = 3
WIDTH = 1000  # so each layer has a million weights
CASES = [(kind, dtype) for kind in ("DDP", "FSDP2") for dtype in ("bfloat16", "float32")]


def train(layers: int) -> None:
    """The script of each rank. It measures every case, and rank 0 writes the file `figures`."""
    import gpus  # noqa: F401
    import torch
    import torch.distributed as dist
    from torch.distributed.fsdp import fully_shard

    def measure(kind: str, dtype: torch.dtype) -> list[int]:
        """Returns the bytes at the peak, and between two steps."""
        torch.manual_seed(0)
        parts = [
            torch.nn.Linear(WIDTH, WIDTH, bias=False, device="cuda", dtype=dtype)
            for _ in range(layers)
        ]
        torch.manual_seed(1 + dist.get_rank())
        for each in parts:
            each.weight.data *= 3**0.5  # This keeps the size of the activations.
        model: torch.nn.Module = torch.nn.Sequential(*parts)
        if kind == "DDP":
            model = torch.nn.parallel.DistributedDataParallel(model)
        elif kind == "FSDP2":
            for each in [*parts, model]:
                fully_shard(each)
        optimizer = torch.optim.SGD(model.parameters(), 0.01, foreach=False)
        for step in range(STEPS):
            optimizer.zero_grad()
            model(torch.randn(1, WIDTH, dtype=dtype, device="cuda")).mean().backward()
            optimizer.step()
            if step == 0:  # By now the model of the case before is freed.
                gc.collect()
                torch.cuda.empty_cache()
                torch.cuda.reset_peak_memory_stats()
        model.eval()
        free, total = torch.cuda.mem_get_info()
        other = total - free - torch.cuda.memory_reserved()
        return [other + torch.cuda.max_memory_allocated(), other + torch.cuda.memory_allocated()]

    torch.set_flush_denormal(True)
    torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
    dist.init_process_group("nccl")
    figures = [measure(kind, getattr(torch, dtype)) for kind, dtype in CASES]
    if dist.get_rank() == 0:
        Path("figures").write_text(json.dumps(figures))
    dist.destroy_process_group()


def launch(layers: int, *launcher: str) -> list[list[int]]:
    """Runs this file as a training script under `launcher`, and returns its figures."""
    environment = {
        **os.environ,
        "PYTHONPATH": f"{CHECKOUT}/client/python:{CHECKOUT}/tests/python",
        "WEIGHTMESH_LIBRARY": f"{CHECKOUT}/build/release/lib/libweightmesh.so",
        "WEIGHTMESH_PROGRAMS": f"{CHECKOUT}/build/release/bin",
    }
    script = str(Path(__file__).resolve()), str(layers)
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-B", "-m", *launcher, "--nproc-per-node=2", *script]
        subprocess.run(command, env=environment, cwd=folder, check=True)
        return json.loads(Path(folder, "figures").read_text())


def main(layers: int) -> None:
    baseline = launch(layers, "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1")
    own = launch(layers, "weightmesh", "run", "--ddp", "--local=2", f"--steps={STEPS}")
    for (kind, dtype), before, after in zip(CASES, baseline, own):
        peak, resting = ((x - y) / 1e6 for x, y in zip(after, before))
        print(f"{kind}, {dtype}: {peak:+.1f} MB at the peak, {resting:+.1f} MB between steps")


if __name__ == "__main__":
    million_weights = int(sys.argv[1]) if sys.argv[1:] else 100
    if "RANK" in os.environ:
        train(layers=million_weights)
    else:
        main(layers=million_weights)
