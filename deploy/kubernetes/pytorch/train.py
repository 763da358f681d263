"""An example for Kubernetes: a small network learns to tell two spirals apart.

Every pod of job.yaml runs this script, and is one data-parallel replica. weightmesh.Mesh takes the
place of DDP: `mesh.step` syncs the weights with the other replicas in the background.

A pod that replaces a lost one runs the script, too. It takes the model, the optimizer's state and
the step from the other replicas, and ends together with them. If all pods were lost, they go on
from the checkpoint, provided that its volume outlasts them.
"""

from __future__ import annotations

import math
import os

import torch
from torch import nn

import weightmesh

EPOCHS = 6
STEPS = int(os.environ.get("STEPS", "3000"))  # of all epochs
DEVICE = "cuda" if torch.cuda.is_available() else "cpu"


def draw(size: int, numbers: torch.Generator) -> tuple[torch.Tensor, torch.Tensor]:
    """A random batch: points of shape (size, 2), and the spiral (0 or 1) on which each lies."""
    spiral = torch.randint(2, (size,), generator=numbers)
    radius = 0.2 + 2 * torch.rand(size, generator=numbers)
    angle = 4 * radius + math.pi * spiral
    points = radius[:, None] * torch.stack([angle.cos(), angle.sin()], dim=1)
    points += 0.05 * torch.randn(size, 2, generator=numbers)
    return points.to(DEVICE), spiral.to(DEVICE)


def main() -> None:
    torch.set_num_threads(1)  # PyTorch counts the node's cores, not the pod's
    model = nn.Sequential(
        nn.Linear(2, 64), nn.ReLU(), nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 2)
    ).to(DEVICE)
    optimizer = torch.optim.AdamW(model.parameters(), lr=3e-3)
    with weightmesh.Mesh(
        model,
        replicas_min=int(os.environ["REPLICAS"]),  # training begins when so many pods are there
        local_steps="auto",  # sync as often as the bandwidth allows
        state={"optimizer": optimizer},  # what a new pod gets besides the model
        checkpoint=os.environ.get("CHECKPOINT", "/tmp/spirals.pt"),
    ) as mesh:
        print(f"begins at step {mesh.steps}", flush=True)
        numbers = torch.Generator().manual_seed(mesh.seed)  # each replica has its own data
        # The mesh counts the epochs and steps, so that a new pod continues where the others are.
        for epoch, steps in mesh.epochs(EPOCHS, math.ceil(STEPS / EPOCHS)):
            for _ in steps:
                points, spiral = draw(64, numbers)
                loss = nn.functional.cross_entropy(model(points), spiral)
                optimizer.zero_grad()
                loss.backward()
                optimizer.step()
                mesh.step(loss)
            print(f"epoch {epoch}: loss {loss.item():.4f}, {mesh.status}", flush=True)
    points, spiral = draw(5000, torch.Generator().manual_seed(0))
    correct = (model(points).argmax(1) == spiral).float().mean().item()
    print(f"{100 * correct:.1f} % correct")


if __name__ == "__main__":
    main()
