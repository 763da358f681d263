"""The tiny DDP script that `weightmesh check` trains, to test `weightmesh run --ddp`.

It is ordinary PyTorch code. Its arguments are a backend, and a folder. There each rank keeps its
*notes* in RANK.json, from which ddp_job.py learns what it is doing, and its result.

The model has one weight for each rank. Only that rank's data moves it from 0 to 1, so the final
weights show whose training has arrived.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from pathlib import Path
from typing import TypedDict

import torch
from torch import distributed as dist

_STEPS = 12  # enough to bring each weight close to 1


class Notes(TypedDict, total=False):
    activity: str  # what the rank is doing; the report names it if the rank hangs
    unsupported: str  # why this PyTorch cannot run the backend
    versions: str  # this and the rest are set at the end
    step_seconds: float
    weights: list[float]


def _write(notes: Notes) -> None:
    """Replaces this rank's notes atomically, because another process polls them."""
    draft = Path(f"{os.environ['RANK']}.draft")
    draft.write_text(json.dumps(notes))
    draft.replace(draft.with_suffix(".json"))


def _describe_versions(backend: str) -> str:
    if backend != "nccl":
        return str(torch.__version__)
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    return f"{torch.__version__}, CUDA {torch.version.cuda}, NCCL {nccl}"


def _train(backend: str) -> Notes:
    """Trains, tries an all-reduce, and returns the final notes."""
    _write({"activity": f"starting {backend}"})
    device = torch.device("cpu")
    if backend == "nccl":
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    dist.init_process_group(backend)
    rank, size = dist.get_rank(), dist.get_world_size()
    layer = torch.nn.Linear(size, 1, bias=False)
    torch.nn.init.zeros_(layer.weight)
    model = torch.nn.parallel.DistributedDataParallel(layer.to(device))
    # DDP divides each gradient by `size`. With this rate a step closes a third of the distance to
    # 1.
    optimizer = torch.optim.SGD(model.parameters(), lr=size / 6)
    example = torch.eye(size)[rank].to(device)  # it selects this rank's weight
    times = []
    _write({"activity": "training"})
    for _ in range(_STEPS):
        began = time.monotonic()
        optimizer.zero_grad()
        (model(example) - 1).square().sum().backward()
        optimizer.step()
        times.append(time.monotonic() - began)
    _write({"activity": "waiting for an all-reduce"})
    total = torch.full([1], rank + 1.0, device=device)
    dist.all_reduce(total)
    if total.item() != size * (size + 1) / 2:
        raise RuntimeError(f"an all-reduce of 1 to {size} gave {total.item()}")
    _write({"activity": "waiting for the last average"})
    dist.destroy_process_group()
    return {
        "activity": "ending",
        "versions": _describe_versions(backend),
        "step_seconds": statistics.median(times),
        "weights": layer.weight.flatten().tolist(),
    }


def main(backend: str, folder: str) -> None:
    os.chdir(folder)  # A job that fails saves its model in the working directory.
    if backend == "nccl" and not dist.is_nccl_available():
        _write({"activity": "ending", "unsupported": "this PyTorch was built without NCCL"})
    else:
        _write(_train(backend))


if __name__ == "__main__":
    main(*sys.argv[1:])
