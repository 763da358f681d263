"""An ordinary DDP script. Its arguments are a backend, and a folder for each rank's notes.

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

_STEPS = 12


class Notes(TypedDict, total=False):
    activity: str
    unsupported: str  # why this PyTorch cannot run the backend
    versions: str
    step_seconds: float
    weights: list[float]


def _write(notes: Notes) -> None:
    draft = Path(f"{os.environ['RANK']}.draft")
    draft.write_text(json.dumps(notes))
    draft.replace(draft.with_suffix(".json"))


def _describe_versions(backend: str) -> str:
    if backend != "nccl":
        return str(torch.__version__)
    nccl = ".".join(map(str, torch.cuda.nccl.version()))
    return f"{torch.__version__}, CUDA {torch.version.cuda}, NCCL {nccl}"


def _train(backend: str) -> Notes:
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
    optimizer = torch.optim.SGD(model.parameters(), lr=size / 6)
    example, times = torch.eye(size)[rank].to(device), []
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
