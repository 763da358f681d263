"""An ordinary DistributedDataParallel script: a small network learns to recognize letters.

    torchrun --standalone --nproc-per-node 2 ddp_letters.py
    weightmesh run --ddp --local 2 ddp_letters.py

It does not import weightmesh. It uses the GPUs and NCCL if there are any, and otherwise gloo. After
each epoch it evaluates the model and writes a checkpoint, from which the next start resumes.
"""

from __future__ import annotations

import argparse
import os
from pathlib import Path

import torch
from torch import distributed as dist
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

FEATURES, CLASSES = 16, 26


def parse_options() -> argparse.Namespace:
    data = Path(__file__).resolve().parent / "../../examples/data/letter-recognition.data"
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=5)
    parser.add_argument("--batch-size", type=int, default=64, help="for each rank")
    parser.add_argument("--lr", type=float, default=0.005)
    parser.add_argument("--data", type=Path, default=data, help="UCI Letter Recognition")
    parser.add_argument("--checkpoint", type=Path, default=Path("letters.pt"))
    return parser.parse_args()


def load_data(file: Path) -> tuple[TensorDataset, TensorDataset]:
    """Returns the first four fifths of the rows for training, and the rest for testing."""
    rows = [line.split(",") for line in file.read_text().split()]
    inputs = torch.tensor([[float(value) for value in row[1:]] for row in rows])
    inputs = (inputs - inputs.mean(0)) / inputs.std(0)
    labels = torch.tensor([ord(row[0]) - ord("A") for row in rows])
    cut = len(rows) * 4 // 5
    return TensorDataset(inputs[:cut], labels[:cut]), TensorDataset(inputs[cut:], labels[cut:])


def evaluate(model: nn.Module, data: TensorDataset, device: torch.device) -> float:
    """Returns the accuracy. Each rank scores its own part of the data, so all must call this."""
    part = slice(dist.get_rank(), None, dist.get_world_size())
    inputs, labels = (tensor[part].to(device) for tensor in data.tensors)
    model.eval()
    with torch.no_grad():
        correct = (model(inputs).argmax(1) == labels).sum().item()
    counts = torch.tensor([correct, len(labels)], device=device)
    dist.all_reduce(counts)
    return float(counts[0] / counts[1])


def save(state: dict[str, object], file: Path) -> None:
    """Replaces the file atomically, so that a crash leaves the previous checkpoint intact."""
    partial = file.with_suffix(".partial")
    torch.save(state, partial)
    partial.replace(file)


def main() -> None:
    options = parse_options()
    if torch.cuda.is_available():
        device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
        torch.cuda.set_device(device)
        dist.init_process_group("nccl")
    else:
        device = torch.device("cpu")
        dist.init_process_group("gloo")

    def log(text: str) -> None:
        if dist.get_rank() == 0:
            print(text, flush=True)

    log(f"training on {dist.get_world_size()} ranks with {dist.get_backend()}")
    train_data, test_data = load_data(options.data)
    sampler: DistributedSampler[int] = DistributedSampler(train_data)
    loader = DataLoader(train_data, options.batch_size, sampler=sampler)

    torch.manual_seed(0)
    layers = nn.Linear(FEATURES, 128), nn.ReLU(), nn.Linear(128, 128), nn.ReLU()
    model = nn.Sequential(*layers, nn.Linear(128, CLASSES)).to(device)
    optimizer = torch.optim.AdamW(model.parameters(), options.lr)

    finished_epochs = 0
    if options.checkpoint.exists():
        checkpoint = torch.load(options.checkpoint, map_location="cpu")
        model.load_state_dict(checkpoint["model"])
        optimizer.load_state_dict(checkpoint["optimizer"])
        finished_epochs = checkpoint["epoch"]
        log(f"resuming after epoch {finished_epochs}")

    ddp = DistributedDataParallel(model)
    for epoch in range(finished_epochs + 1, options.epochs + 1):
        sampler.set_epoch(epoch)
        for group in optimizer.param_groups:
            group["lr"] = options.lr * (1 - (epoch - 1) / options.epochs)  # linear decay
        ddp.train()
        for inputs, labels in loader:
            loss = nn.functional.cross_entropy(ddp(inputs.to(device)), labels.to(device))
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

        accuracy = evaluate(model, test_data, device)
        if dist.get_rank() == 0:
            state = {"model": model.state_dict(), "optimizer": optimizer.state_dict()}
            save({**state, "epoch": epoch}, options.checkpoint)
        log(f"epoch {epoch}: test accuracy {accuracy:.1%}")

    dist.destroy_process_group()


if __name__ == "__main__":
    main()
