"""A small ResNet learns to read digits, which it draws itself: crooked, shifted and full of noise.

    client/python/examples/run.sh small_resnet.py     # a daemon and four replicas on this machine

The lines marked (1), (2) and (3) are all that the mesh needs. Its batch normalization needs nothing
more: the mesh averages the running statistics, too. --compare then trains the same model with
PyTorch's DistributedDataParallel, and prints both results.
"""
import argparse
import os
import time

import torch
import torch.distributed
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import weightmesh  # (1)

RANK = int(os.environ.get("RANK", 0))  # of this replica, as torchrun and run.sh set it
REPLICAS = int(os.environ.get("WORLD_SIZE", 1))
GPUS = torch.cuda.device_count() if torch.cuda.is_available() else 0
DEVICE = f"cuda:{int(os.environ.get('LOCAL_RANK', 0)) % GPUS}" if GPUS else "cpu"
SIZE = 16  # of an image
# The digits 0 to 9, each 5 wide and 7 high, one above the other.
FONT = """
.###...#...###.#####...#.#####..##.#####.###..###.
#...#.##..#...#...#...##.#.....#.......##...##...#
#..##..#......#..#...#.#.####.#.......#.#...##...#
#.#.#..#.....#....#.#..#.....#####...#...###..####
##..#..#....#......######....##...#.#...#...#....#
#...#..#...#...#...#...#.#...##...#.#...#...#...#.
.###..###.#####.###....#..###..###..#....###..##..
"""


def read_font():
    """Tensor (10, 7, 5) with 1 for a dot."""
    dots = torch.tensor([[letter == "#" for letter in row] for row in FONT.split()])
    return dots.float().view(7, 10, 5).transpose(0, 1)


def draw_batch(size, numbers):
    """Images (size, 1, SIZE, SIZE) and the digits that they show."""
    digits = torch.randint(10, (size,), generator=numbers)
    # Where each image looks at its digit: turned, stretched and shifted.
    views = torch.tensor([[1.6, 0, 0], [0, 1.3, 0]])
    views = views + 0.35 * torch.randn(size, 2, 3, generator=numbers)
    places = nn.functional.affine_grid(views, (size, 1, SIZE, SIZE), align_corners=False)
    images = nn.functional.grid_sample(read_font()[digits, None], places, align_corners=False)
    return images + 0.3 * torch.randn(images.shape, generator=numbers), digits


class Block(nn.Module):
    def __init__(self, before, after, stride):
        super().__init__()
        self.change = nn.Sequential(
            nn.Conv2d(before, after, 3, stride, padding=1, bias=False),
            nn.BatchNorm2d(after),
            nn.ReLU(),
            nn.Conv2d(after, after, 3, padding=1, bias=False),
            nn.BatchNorm2d(after),
        )
        self.shortcut = nn.Conv2d(before, after, 1, stride, bias=False)

    def forward(self, x):
        return torch.relu(self.shortcut(x) + self.change(x))


def make_resnet():
    return nn.Sequential(
        Block(1, 16, 1),
        Block(16, 32, 2),
        Block(32, 64, 2),
        nn.AdaptiveAvgPool2d(1),
        nn.Flatten(),
        nn.Linear(64, 10),
    )


def train(method, options):
    """Returns the share of correct answers on new images, and the seconds that a step took."""
    torch.manual_seed(1)  # all replicas begin with the same weights
    model = trained = make_resnet().to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), options.lr, momentum=0.9, weight_decay=1e-4)
    schedule = torch.optim.lr_scheduler.OneCycleLR(optimizer, options.lr, options.steps)
    if method == "DDP":
        mesh, first, trained = None, 0, DistributedDataParallel(model)
    else:
        mesh = weightmesh.Mesh(  # (2)
            model,
            run_id="small-resnet",
            replicas_min=REPLICAS,
            local_steps=None if options.plain else "auto",
            state={"optimizer": optimizer, "schedule": schedule},
            checkpoint=options.checkpoint,
        )
        first = mesh.steps
    numbers = torch.Generator().manual_seed(1000 * (options.seed + first) + RANK)  # its own images
    began = time.monotonic()
    for step in mesh.until(options.steps) if mesh else range(options.steps):
        images, digits = draw_batch(options.batch, numbers)
        loss = nn.functional.cross_entropy(trained(images.to(DEVICE)), digits.to(DEVICE))
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        schedule.step()
        if mesh:
            mesh.step()  # (3)
        if RANK == 0 and step % 50 == 0:
            print(f"{method}: step {step}, loss {loss.item():.3f}", flush=True)
    seconds = (time.monotonic() - began) / max(options.steps - first, 1)
    if mesh:
        mesh.consensus()  # all replicas get one common model
        mesh.leave()
    model.eval()
    with torch.no_grad():
        images, digits = draw_batch(5000, torch.Generator().manual_seed(5))
        return (model(images.to(DEVICE)).argmax(1).cpu() == digits).float().mean().item(), seconds


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=300)
    parser.add_argument("--batch", type=int, default=32, help="images a replica sees in a step")
    parser.add_argument("--lr", type=float, default=0.1, help="highest learning rate")
    parser.add_argument("--seed", type=int, default=1, help="of the images")
    parser.add_argument("--plain", action="store_true", help="exchange all weights in each step")
    parser.add_argument("--checkpoint", help="a file to resume from and to write")
    parser.add_argument("--compare", action="store_true", help="train with DDP, too")
    options = parser.parse_args()
    results = {"mesh": train("mesh", options)}
    if options.compare:
        torch.distributed.init_process_group("gloo")  # NCCL refuses ranks that share a GPU
        results["DDP"] = train("DDP", options)
        torch.distributed.destroy_process_group()
    if RANK == 0:
        print(f"\n{REPLICAS} replicas, {options.steps} steps      correct    ms a step")
        for method, (correct, seconds) in results.items():
            print(f"{method:24}{100 * correct:11.1f} %{1000 * seconds:11.1f}")


if __name__ == "__main__":
    main()
