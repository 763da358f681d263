"""An ordinary torchrun script: a small network learns on which ring of a target a point lies.

    torchrun --standalone --nproc-per-node 2 train.py

It does not import weightmesh. After each epoch it evaluates the model, and rank 0 writes a
checkpoint into the working folder. Each start resumes from that checkpoint if it exists.
"""

from __future__ import annotations

import os
from pathlib import Path

import torch
from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel

EPOCHS = int(os.environ.get("EPOCHS", "10"))
EPOCH_STEPS = 50
RINGS = 3
CHECKPOINT = Path("rings.pt")


def draw(size: int, device: torch.device) -> tuple[torch.Tensor, torch.Tensor]:
    """A random batch: points of shape (size, 2), and the ring on which each lies."""
    ring = torch.randint(RINGS, (size,), device=device)
    direction = nn.functional.normalize(torch.randn(size, 2, device=device))
    radius = 0.2 + ring + 0.6 * torch.rand(size, device=device)
    return radius[:, None] * direction, ring


@torch.no_grad()
def evaluate(model: nn.Module, device: torch.device) -> float:
    """Returns the mean accuracy of all ranks, so all must call this."""
    model.eval()
    points, ring = draw(1000, device)
    accuracy = (model(points).argmax(1) == ring).float().mean()
    dist.all_reduce(accuracy)
    return float(accuracy) / dist.get_world_size()


def main() -> None:
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
    else:
        device = torch.device("cpu")
        torch.set_num_threads(1)  # PyTorch counts the node's cores, not the pod's
    dist.init_process_group("nccl" if device.type == "cuda" else "gloo")
    rank, size = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, RINGS)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-2)
    finished = 0
    if CHECKPOINT.exists():
        weights, state, finished = torch.load(CHECKPOINT, map_location="cpu")
        model.load_state_dict(weights)
        optimizer.load_state_dict(state)
    print(f"rank {rank} of {size} begins after epoch {finished}", flush=True)

    ddp = DistributedDataParallel(model)
    for epoch in range(finished + 1, EPOCHS + 1):
        torch.manual_seed(epoch * size + rank)  # each rank has its own data
        ddp.train()
        for _ in range(EPOCH_STEPS):
            points, ring = draw(64, device)
            optimizer.zero_grad()
            nn.functional.cross_entropy(ddp(points), ring).backward()
            optimizer.step()
        accuracy = evaluate(model, device)
        if rank == 0:
            draft = CHECKPOINT.with_suffix(".partial")
            torch.save((model.state_dict(), optimizer.state_dict(), epoch), draft)
            draft.replace(CHECKPOINT)  # a crash leaves the last checkpoint whole
        print(f"epoch {epoch}: {100 * accuracy:.1f} % correct", flush=True)
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
