"""One trainer of worth.py: `worth_trainer.py FOLDER`. It reads its Run from there."""

from __future__ import annotations

import json
import os
import signal
import sys
import time
from pathlib import Path
from typing import Any, NamedTuple

import torch
from worth_tasks import TASKS, Task

import weightmesh
from weightmesh._native import course

# What a step adds to the trainer's clock. Beside it, the rounds of many replicas on few cores are
# as short as those of separate machines on a fast link.
GPU_SECONDS = 4.0
# On the slow link the model in fp32 needs as long as this many steps.
SLOW_LINK_STEPS = 100
# With kills a step really lasts this long, so that the victim is back before the next one.
SECONDS_WITH_KILLS = 0.2
MESHES: dict[str, dict[str, Any]] = {
    "default": {},
    "auto": {"local_steps": "auto"},
    "auto-slow": {"local_steps": "auto"},
    "auto-mod8": {"local_steps": "auto", "wire": "mod8"},
}


class Run(NamedTuple):
    task: str
    method: str  # one of MESHES; or "single", a process without a mesh
    replicas: int  # each reads its share of `batch`; a single process reads all
    batch: int
    steps: int
    rate: float
    seed: int
    has_sgd: bool = False
    kill_every: int = 0  # steps, for the last replica


class Surroundings:
    """Shows "auto" the times of a GPU and of a link. Weights and transfers are real."""

    def __init__(self, run: Run) -> None:
        self.gpu_seconds = 0.0
        describe = course.Course.describe
        # A round has a tenth of the model from each of two peers, at 0.52 bytes a weight.
        round_steps = SLOW_LINK_STEPS * 0.1 * min(run.replicas - 1, 2) * 0.52 / 4

        def on_slow_link(own: Any, *record: Any, **fields: Any) -> None:
            if "transfer_seconds" in fields:
                fields["transfer_seconds"] = round_steps * GPU_SECONDS
            describe(own, *record, **fields)

        vars(course)["monotonic"] = lambda: time.monotonic() + self.gpu_seconds
        if run.method == "auto-slow":
            type.__setattr__(course.Course, "describe", on_slow_link)


def make_optimizer(model: torch.nn.Module, run: Run, task: Task) -> torch.optim.Optimizer:
    if run.has_sgd:
        return torch.optim.SGD(model.parameters(), run.rate, momentum=0.9, weight_decay=1e-4)
    if task.is_pretrained:
        return torch.optim.AdamW(model.parameters(), run.rate, fused=True)
    return torch.optim.AdamW(model.parameters(), run.rate, (0.9, 0.99), 1e-8, 0.1, fused=True)


def train(run: Run, folder: Path) -> None:
    """Writes model.pt, and what the first replica has seen into seen.json."""
    task, own = TASKS[run.task], int(os.environ.get("WEIGHTMESH_LOCAL_REPLICA", 0))
    learn, _ = torch.load(folder / "data.pt")
    torch.manual_seed(run.seed)
    model = task.model().train()
    optimizer = make_optimizer(model, run, task)
    schedule = torch.optim.lr_scheduler.LambdaLR(optimizer, lambda k: task.rate_share(k, run.steps))
    mesh, surroundings, share = None, Surroundings(run), slice(None)
    if run.method in MESHES:
        state = {"optimizer": optimizer, "schedule": schedule}
        mesh = weightmesh.Mesh(model, state=state, **MESHES[run.method])
        share = slice(own, None, run.replicas)
    torch.manual_seed(1000 * run.seed + own)  # for dropout
    local_steps, out_of_reach = [], []
    for step in mesh.until(run.steps) if mesh else range(run.steps):
        chance = torch.Generator().manual_seed(10**6 * run.seed + step)
        inputs, labels = task.draw(learn, run.batch, chance)
        optimizer.zero_grad()
        task.loss(model, inputs[share], labels[share]).backward()
        if task.clips:
            torch.nn.utils.clip_grad_norm_(model.parameters(), 1.0)
        optimizer.step()
        schedule.step()
        if mesh:
            surroundings.gpu_seconds += GPU_SECONDS
            time.sleep(SECONDS_WITH_KILLS if run.kill_every else 0)
            if own == run.replicas - 1 and is_killed(run, step):
                os.kill(os.getpid(), signal.SIGKILL)
            mesh.step()
            local_steps.append(mesh.local_steps)
            out_of_reach.append(mesh.out_of_reach)
    if mesh is None:
        torch.save({"model": model.state_dict()}, folder / "model.pt")
    elif not mesh.save(folder / "model.pt"):
        sys.exit("the replicas did not agree")
    if own == 0:
        (folder / "seen.json").write_text(json.dumps([local_steps, out_of_reach]))


def is_killed(run: Run, step: int) -> bool:
    return run.kill_every != 0 and step % run.kill_every == 0 and 0 < step < run.steps - 100


if __name__ == "__main__":
    torch.set_num_threads(1)
    given = Path(sys.argv[1])
    train(Run(*json.loads((given / "run.json").read_text())), given)
