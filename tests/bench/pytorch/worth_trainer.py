"""One trainer of worth.py: `worth_trainer.py FOLDER`. It reads its Run from there."""

from __future__ import annotations

import json
import os
import signal
import statistics
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import torch
from worth_tasks import TASKS, Task

import weightmesh
from weightmesh._native import course

# How long a step lasts by the trainer's clock. Beside it, the rounds of many replicas on few
# cores are as short as those of separate machines on a fast link.
GPU_SECONDS = 4.0
# With kills a step really lasts this long, so that the victim is back before the next one.
SECONDS_WITH_KILLS = 0.2
MESHES: dict[str, dict[str, Any]] = {
    "default": {},
    "auto": {"local_steps": "auto"},
    "auto-slow": {"local_steps": "auto"},
    "auto-unshared": {"local_steps": "auto", "share_moments": False},
    "auto-mod8": {"local_steps": "auto", "wire": "mod8"},
}


class Run(NamedTuple):
    task: str
    method: str  # one of MESHES; or "single" or "muon", a process without a mesh
    replicas: int  # each reads its share of `batch`; a single process reads all
    batch: int
    steps: int
    rate: float
    seed: int
    has_sgd: bool = False
    kill_every: int = 0  # steps, for the last replica
    slow_link_bits: float = 0.32  # a weight and step; the model in fp32 then takes 100 steps
    has_decay: bool = True  # without it the optimizer is Adam with its defaults


def options_of(run: Run, parameters: int) -> dict[str, Any]:
    mbit = 1e-6 * run.slow_link_bits * parameters / GPU_SECONDS
    return {**MESHES[run.method], "bandwidth_mbit": mbit if run.method == "auto-slow" else None}


class MuonWithAdamW(torch.optim.AdamW):
    """Muon for the hidden matrices, scaled so that it can share the rate of AdamW for the rest."""

    def __init__(self, model: torch.nn.Module, rate: float) -> None:
        tables = {x.weight for x in model.modules() if isinstance(x, torch.nn.Embedding)}
        hidden = dict.fromkeys(x for x in model.parameters() if x.dim() == 2 and x not in tables)
        rest = [x for x in model.parameters() if x not in hidden]
        super().__init__(rest, rate, betas=(0.9, 0.99), eps=1e-8, weight_decay=0.1, fused=True)
        self._muon = torch.optim.Muon(
            list(hidden), rate, weight_decay=0.1, adjust_lr_fn="match_rms_adamw"
        )
        self.register_step_post_hook(self._step_muon)

    def _step_muon(self, *unused: object) -> None:
        self._muon.param_groups[0]["lr"] = self.param_groups[0]["lr"]
        with mock.patch.object(torch, "bfloat16", torch.float32):  # bf16 is slow on most CPUs
            self._muon.step()
        self._muon.zero_grad()


def make_optimizer(model: torch.nn.Module, run: Run, task: Task) -> torch.optim.Optimizer:
    if run.method == "muon":
        return MuonWithAdamW(model, run.rate)
    if run.has_sgd:
        return torch.optim.SGD(model.parameters(), run.rate, momentum=0.9, weight_decay=1e-4)
    if not run.has_decay:
        return torch.optim.Adam(model.parameters(), run.rate, fused=True)
    if task.is_pretrained:
        return torch.optim.AdamW(model.parameters(), run.rate, fused=True)
    return torch.optim.AdamW(
        model.parameters(), run.rate, betas=(0.9, 0.99), eps=1e-8, weight_decay=0.1, fused=True
    )


def train(run: Run, folder: Path) -> None:
    """Writes model.pt, and its local steps and the bits on its link into seen-NUMBER."""
    task = TASKS[run.task]
    rank = int(os.environ.get("WEIGHTMESH_LOCAL_REPLICA", 0))
    learn, _ = torch.load(folder / "data.pt")
    torch.manual_seed(run.seed)
    model = task.model().train()
    optimizer = make_optimizer(model, run, task)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: task.rate_share(k, run.steps))
    mesh = None
    share = slice(None)  # this trainer's part of each batch
    local_steps: list[int] = []  # one entry for each step
    # Replace the package's clock by one that advances GPU_SECONDS in each step.
    vars(course)["monotonic"] = lambda: GPU_SECONDS * len(local_steps)
    parameters = sum(each.numel() for each in model.parameters() if each.requires_grad)
    if run.method in MESHES:
        state = {"optimizer": optimizer, "schedule": schedule}
        mesh = weightmesh.Mesh(model, state=state, start_step=0, **options_of(run, parameters))
        share = slice(rank, None, run.replicas)
    torch.manual_seed(1000 * run.seed + rank)  # for dropout
    for step in mesh.until(run.steps) if mesh else range(run.steps):
        rng = torch.Generator().manual_seed(10**6 * run.seed + step)
        inputs, labels = task.draw(learn, run.batch, rng)
        optimizer.zero_grad()
        task.loss(model, inputs[share], labels[share]).backward()
        if task.clips:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        if mesh:
            local_steps.append(mesh.local_steps)
            time.sleep(SECONDS_WITH_KILLS if run.kill_every else 0)
            if rank == run.replicas - 1 and is_killed(run, step):
                os.kill(os.getpid(), signal.SIGKILL)
            mesh.step()
    if mesh is None:
        torch.save({"model": model.state_dict()}, folder / "model.pt")
        return
    totals = mesh._replica.look()
    bits = 8 * max(totals.bytes_sent, totals.bytes_received) / parameters / run.steps
    (folder / f"seen-{rank}").write_text(json.dumps([statistics.median(local_steps or [0]), bits]))
    if not mesh.save(folder / "model.pt"):
        sys.exit("the replicas did not agree")


def is_killed(run: Run, step: int) -> bool:
    return run.kill_every != 0 and step % run.kill_every == 0 and 0 < step < run.steps - 100


if __name__ == "__main__":
    torch.set_num_threads(1)
    torch.set_flush_denormal(True)  # the moments of rare letters would make steps slow
    given = Path(sys.argv[1])
    train(Run(*json.loads((given / "run.json").read_text())), given)
