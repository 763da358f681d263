"""Trains a GPT of GPT-2's size on a real GPU, in each way to sync, and prints a table.

Usage: real_gpu.py [--steps N] [--machines N] [--compile] [ARM]...

The machines are processes that share the first GPU, and talk over loopback. So the times show what
a method costs the GPU and the host, and nothing of a network. NCCL refuses two ranks on one GPU, so
torchrun uses gloo. The arm `alone` has the same processes without any syncing.
"""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import sysconfig
import tempfile
import time
from pathlib import Path
from typing import Any

import torch
from torch import distributed as dist
from torch import nn
from torch.nn import functional

CHECKOUT = Path(__file__).resolve().parents[3]
LAYERS, WIDTH, HEADS, SYMBOLS, LENGTH = 12, 768, 12, 50304, 1024
BATCH, RATE = 16, 0.0006
UNTIMED_STEPS = 20  # kernels are loaded or compiled in the first steps
MESHES: dict[str, dict[str, Any]] = {
    "auto": {"local_steps": "auto"},
    "gossip": {},
    "local": {"local_steps": 10, "local_steps_from": 0},
    "fragments": {"local_steps": 30, "local_steps_from": 0, "fragments": 10, "wire": "mod4"},
}
ARMS = "alone", "torchrun", "ddp", *MESHES


class Block(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.attention_inputs = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.attention_output = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        query, key, value = (
            self.attention_inputs(x).view(*x.shape[:2], 3, HEADS, -1).permute(2, 0, 3, 1, 4)
        )
        heads = functional.scaled_dot_product_attention(query, key, value, is_causal=True)
        x = x + self.attention_output(heads.transpose(1, 2).flatten(2))
        return torch.add(x, self.mlp(x))


class Gpt(nn.Module):
    """It takes rows of LENGTH + 1 tokens, and returns the loss of predicting each next one."""

    def __init__(self) -> None:
        super().__init__()
        self.tokens, self.places = nn.Embedding(SYMBOLS, WIDTH), nn.Embedding(LENGTH, WIDTH)
        self.blocks = nn.Sequential(*(Block() for _ in range(LAYERS)), nn.LayerNorm(WIDTH))
        self.output = nn.Linear(WIDTH, SYMBOLS, bias=False)
        self.output.weight = self.tokens.weight
        for each in self.parameters():
            if each.dim() == 2:
                nn.init.normal_(each, std=0.02)

    def forward(self, rows: torch.Tensor) -> torch.Tensor:
        with torch.autocast("cuda", torch.bfloat16):
            logits = self.output(self.blocks(self.tokens(rows[:, :-1]) + self.places.weight))
            return functional.cross_entropy(logits.flatten(0, 1), rows[:, 1:].flatten())


def read_texts() -> list[torch.Tensor]:
    """Python's library for training, and a tenth of it for testing. A token is two letters."""
    root = Path(sysconfig.get_path("stdlib"))
    files = sorted(x for x in root.rglob("*.py") if not any("-packages" in y for y in x.parts))
    texts = []
    for part in [x for k, x in enumerate(files) if k % 10], files[::10]:
        text = bytearray().join(each.read_bytes() for each in part)
        letters = (
            torch.frombuffer(text, dtype=torch.uint8)[: len(text) // 2 * 2].cuda().long() % 128
        )
        texts.append(letters[::2] * 128 + letters[1::2])
    return texts


def draw(text: torch.Tensor, seed: int) -> torch.Tensor:
    generator = torch.Generator("cuda").manual_seed(seed)
    starts = torch.randint(len(text) - LENGTH, (BATCH, 1), generator=generator, device="cuda")
    return text[starts + torch.arange(LENGTH + 1, device="cuda")]


def train(arm: str, steps: int, compiles: bool) -> None:
    """The script of each machine. It writes its figures into the working folder."""
    rank = int(os.environ.get("WEIGHTMESH_LOCAL_REPLICA" if arm in MESHES else "RANK", 0))
    learn, test = read_texts()
    torch.manual_seed(1)
    net = Gpt().cuda()
    optimizer = torch.optim.AdamW(net.parameters(), RATE, (0.9, 0.95), weight_decay=0.1, fused=True)
    schedule = torch.optim.lr_scheduler.LambdaLR(
        optimizer, lambda step: min(10 * (step + 1) / steps, 1 - 0.9 * step / steps)
    )
    model: Any = net
    mesh = None
    if arm in MESHES:
        import weightmesh

        mesh = weightmesh.Mesh(net, state={"adam": optimizer, "rate": schedule}, **MESHES[arm])
    else:
        dist.init_process_group("nccl" if arm == "ddp" else "gloo")
        dist.barrier()
        model = net if arm == "alone" else nn.parallel.DistributedDataParallel(net)
    model = torch.compile(model) if compiles else model
    times = []
    for step in mesh.until(steps) if mesh else range(steps):
        model(draw(learn, 1000 * step + rank)).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        optimizer.zero_grad()
        schedule.step()
        if mesh:
            mesh.step()
        if step in (UNTIMED_STEPS - 1, steps - 1):
            torch.cuda.synchronize()
            times.append(time.perf_counter())
    if mesh:
        mesh.consensus()
    with torch.no_grad():
        loss = sum(net.eval()(draw(test, seed)).item() for seed in range(4)) / 4
    figures = {
        "step_ms": 1e3 * (times[1] - times[0]) / (steps - UNTIMED_STEPS),
        "average_seconds": time.perf_counter() - times[1],
        "loss": loss,
    }
    Path(f"{rank}.json").write_text(json.dumps(figures))
    if mesh is None:
        dist.destroy_process_group()


def measure(arm: str, options: argparse.Namespace) -> list[dict[str, float]]:
    """Returns each machine's figures."""
    launcher = ["weightmesh", "run", f"--local={options.machines}"]
    if arm == "ddp":
        launcher += "--ddp", f"--steps={options.steps}"
    elif arm not in MESHES:
        launcher = ["torch.distributed.run", "--standalone", f"--nproc-per-node={options.machines}"]
    script = [sys.executable, __file__] if launcher[0] == "weightmesh" else [__file__]
    script += "--as-trainer", f"--steps={options.steps}", *["--compile"] * options.compile, arm
    build = Path(os.environ.get("WEIGHTMESH_BUILD", options.checkout / "build/release"))
    environment = {
        **os.environ,
        "PYTHONPATH": str(options.checkout / "client/python"),
        "WEIGHTMESH_LIBRARY": str(build / "lib/libweightmesh.so"),
        "WEIGHTMESH_PROGRAMS": str(build / "bin"),
    }
    if launcher[0] == "weightmesh":  # the launcher would want a GPU for each machine
        script = ["env", "CUDA_VISIBLE_DEVICES=0", *script]
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-m", *launcher, *script]
        subprocess.run(command, cwd=folder, env=environment, stdout=sys.stderr, check=True)
        return [json.loads(each.read_text()) for each in sorted(Path(folder).glob("*.json"))]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("arms", nargs="*", default=ARMS, help=", ".join(ARMS))
    parser.add_argument("--steps", type=int, default=120)
    parser.add_argument("--machines", type=int, default=2)
    parser.add_argument("--compile", action="store_true", help="use torch.compile")
    parser.add_argument("--checkout", type=Path, default=CHECKOUT, help="another one, with a build")
    parser.add_argument("--as-trainer", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_trainer:
        return train(options.arms[0], options.steps, options.compile)
    print("| arm | step in ms | last average and evaluation in s | loss of each machine |")
    for arm in options.arms:
        first, *_ = figures = measure(arm, options)
        losses = ", ".join(f"{each['loss']:.4f}" for each in figures)
        cells = arm, f"{first['step_ms']:.1f}", f"{first['average_seconds']:.1f}", losses
        print("| " + " | ".join(cells) + " |", flush=True)


if __name__ == "__main__":
    main()
