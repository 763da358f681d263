"""A small GPT learns to write Python, letter by letter, from the sources of Python itself.

    client/python/examples/run.sh char_gpt.py     # a daemon and four replicas on this machine

The lines marked (1), (2) and (3) are all that the mesh needs. --compare then trains the same model
with PyTorch's DistributedDataParallel, and prints both results.
"""
import argparse
import math
import os
import pathlib
import sysconfig
import time

import torch
import torch.distributed
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import weightmesh  # (1)

LENGTH = 64  # letters that the model sees
SYMBOLS = 128  # ASCII
RANK = int(os.environ.get("RANK", 0))  # of this replica, as torchrun and run.sh set it
REPLICAS = int(os.environ.get("WORLD_SIZE", 1))
GPUS = torch.cuda.device_count() if torch.cuda.is_available() else 0
DEVICE = f"cuda:{int(os.environ.get('LOCAL_RANK', 0)) % GPUS}" if GPUS else "cpu"


def read_texts():
    """Python's sources as two long texts: to learn from, and to be tested on."""
    files = sorted(pathlib.Path(sysconfig.get_path("stdlib")).glob("*.py"))
    texts = [file.read_bytes().translate(None, bytes(range(SYMBOLS, 256))) for file in files]
    learn = b"".join(text for k, text in enumerate(texts) if k % 10)
    test = b"".join(texts[::10])
    return [torch.frombuffer(bytearray(text), dtype=torch.uint8) for text in (learn, test)]


def draw_batch(text, size, numbers):
    """`size` random extracts, and for each letter the one that follows it."""
    begins = torch.randint(len(text) - LENGTH, (size, 1), generator=numbers)
    letters = text[begins + torch.arange(LENGTH + 1)].long()
    return letters[:, :-1], letters[:, 1:]


class GPT(nn.Module):
    def __init__(self, width=64, layers=2, heads=2):
        super().__init__()
        self.letters = nn.Embedding(SYMBOLS, width)
        self.places = nn.Embedding(LENGTH, width)
        block = nn.TransformerEncoderLayer(
            width, heads, 4 * width, dropout=0, activation="gelu", batch_first=True, norm_first=True
        )
        self.blocks = nn.TransformerEncoder(
            block, layers, nn.LayerNorm(width), enable_nested_tensor=False
        )
        self.output = nn.Linear(width, SYMBOLS, bias=False)
        self.output.weight = self.letters.weight
        nn.init.normal_(self.letters.weight, std=0.02)
        nn.init.normal_(self.places.weight, std=0.02)
        self.register_buffer("future", torch.full((LENGTH, LENGTH), -math.inf).triu(1))

    def forward(self, letters, following):
        """The mean loss of guessing the following letters."""
        x = self.letters(letters) + self.places.weight
        x = self.output(self.blocks(x, self.future))
        return nn.functional.cross_entropy(x.flatten(0, 1), following.flatten())


def learning_rate(progress):
    """As a share of the highest one: it warms up, and then falls to a tenth."""
    return min(0.01 + 16 * progress, 0.55 + 0.45 * math.cos(math.pi * progress))


def train(method, options, learn, test):
    """Returns the loss on the test text, and the seconds that a step took."""
    torch.manual_seed(1)  # all replicas begin with the same weights
    model = trained = GPT().to(DEVICE)
    rate = options.ddp_lr if method == "DDP" else options.lr  # each method at its best one
    optimizer = torch.optim.AdamW(model.parameters(), rate, (0.9, 0.99), weight_decay=0.1)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: learning_rate(step / options.steps)
    )
    if method == "DDP":
        mesh, first, trained = None, 0, DistributedDataParallel(model)
    else:
        mesh = weightmesh.Mesh(  # (2)
            model,
            run_id="char-gpt",
            replicas_min=REPLICAS,
            state={"optimizer": optimizer, "schedule": schedule},
            checkpoint=options.checkpoint,
            local_steps=options.local_steps or None,
            local_steps_from=options.local_steps_from,
            fragments=options.fragments,
            wire=options.wire,
            peers=options.peers,
            outer_rate=options.outer_rate,
            outer_momentum=options.outer_momentum,
        )
        first = mesh.steps
    numbers = torch.Generator().manual_seed(1000 * (options.seed + first) + RANK)  # its own extracts
    began = time.monotonic()
    for step in mesh.until(options.steps) if mesh else range(options.steps):
        letters, following = draw_batch(learn, options.batch, numbers)
        loss = trained(letters.to(DEVICE), following.to(DEVICE))
        optimizer.zero_grad()
        loss.backward()
        nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        if mesh:
            mesh.step(loss)  # (3)
        schedule.step()
        if RANK == 0 and step % 100 == 0:
            print(f"{method}: step {step}, loss {loss.item():.3f}", flush=True)
    seconds = (time.monotonic() - began) / max(options.steps - first, 1)
    if mesh:
        mesh.consensus()  # all replicas get one common model
        mesh.leave()
    with torch.no_grad():
        letters, following = draw_batch(test, 1000, torch.Generator().manual_seed(5))
        return model(letters.to(DEVICE), following.to(DEVICE)).item(), seconds


def number_or_auto(word):
    return word if word == "auto" else int(word)


def parse_options(arguments=None):
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--steps", type=int, default=960)
    parser.add_argument("--batch", type=int, default=12, help="extracts a replica reads in a step")
    parser.add_argument("--lr", type=float, help="highest learning rate [0.008; plain gossip: 0.012]")
    parser.add_argument("--ddp-lr", type=float, default=0.005, help="the same for DDP")
    parser.add_argument("--seed", type=int, default=1, help="of the order of the extracts")
    parser.add_argument("--local-steps", type=number_or_auto, default="auto", help="steps between exchanges; 0: plain gossip")
    parser.add_argument("--fragments", type=int, help="one of so many is always in flight")
    parser.add_argument("--local-steps-from", type=int, help="default: when the loss flattens")
    parser.add_argument("--wire", choices=["fp32", "bf16", "int8", "mod8", "mod4"])
    parser.add_argument("--peers", type=int, help="to pull each segment from")
    parser.add_argument("--outer-rate", type=float, help="default: the mesh chooses it")
    parser.add_argument("--outer-momentum", type=float, help="the same")
    parser.add_argument("--checkpoint", help="a file to resume from and to write")
    parser.add_argument("--compare", action="store_true", help="train with DDP, too")
    options = parser.parse_args(arguments)
    if options.lr is None:
        options.lr = 0.008 if options.local_steps else 0.012
    return options


def main():
    options = parse_options()
    learn, test = read_texts()
    results = {"mesh": train("mesh", options, learn, test)}
    if options.compare:
        torch.distributed.init_process_group("gloo")  # NCCL refuses ranks that share a GPU
        results["DDP"] = train("DDP", options, learn, test)
        torch.distributed.destroy_process_group()
    if RANK == 0:
        print(f"\n{REPLICAS} replicas, {options.steps} steps    test loss    ms a step")
        for method, (loss, seconds) in results.items():
            print(f"{method:24}{loss:15.3f}{1000 * seconds:13.1f}")


if __name__ == "__main__":
    main()
