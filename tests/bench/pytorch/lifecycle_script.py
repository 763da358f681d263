"""A torchrun script that trains slowly, saves once and resumes, for lifecycle.py.

Usage: lifecycle_script.py MEGABYTES. Each rank marks its progress by creating files in its working
folder, and trains until it is killed.
"""

from __future__ import annotations

import itertools
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch import nn

WIDTH = 500  # so that a layer has a megabyte
SAVE_STEP = 3
STEP_SECONDS = 0.5  # a sleep stands in for the GPU
CHECKPOINT = Path("checkpoint.pt")


def main() -> None:
    dist.init_process_group("gloo")
    net = nn.Sequential(*(nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(int(sys.argv[1]))))
    optimizer = torch.optim.AdamW(net.parameters(), fused=True)
    first_step = 1
    if CHECKPOINT.exists():
        saved = torch.load(CHECKPOINT)
        net.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
        first_step = SAVE_STEP + 1
    model = nn.parallel.DistributedDataParallel(net)
    torch.manual_seed(dist.get_rank())
    for step in itertools.count(first_step):
        batch = torch.randn(1, WIDTH)
        nn.functional.mse_loss(model(batch), batch).backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == first_step:
            Path("has-trained").touch()
        if step == SAVE_STEP and dist.get_rank() == 0:
            torch.save({"model": net.state_dict(), "optimizer": optimizer.state_dict()}, CHECKPOINT)
        time.sleep(STEP_SECONDS)


if __name__ == "__main__":
    main()
