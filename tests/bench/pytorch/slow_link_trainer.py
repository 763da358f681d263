"""A machine of slow_link_jobs.py. It writes FOLDER/result-RANK.

Usage: weightmesh run ... slow_link_trainer.py WORKLOAD_JSON RANK STEP_SECONDS FOLDER

This is weightmesh's training script in the benchmark on slow links. It trains with
local_steps="auto", and sleeps to fill each step up to STEP_SECONDS, in place of a GPU's work. The
result has its times, its final weights, and snapshots for the loss curve.
"""

from __future__ import annotations

import json
import statistics
import sys
import time
from pathlib import Path

import torch
import weightmesh
from slow_link_task import Task, Workload, schedule, sleep_until


def train(workload: Workload, rank: int, step_seconds: float, folder: Path) -> None:
    task = Task(workload)
    rates = torch.optim.lr_scheduler.LambdaLR(
        task.optimizer, lambda step: schedule(step / workload.steps)
    )
    state = {"optimizer": task.optimizer, "schedule": rates}
    mesh = weightmesh.Mesh(task.model, local_steps="auto", state=state)
    began, local_steps = time.monotonic(), []
    for step in mesh.until(workload.steps):
        due = time.monotonic() + step_seconds
        task.backward(step, rank)
        task.optimizer.step()
        rates.step()
        if rank == 0:
            task.snapshot_if_due(time.monotonic() - began)
        sleep_until(due)
        mesh.step()
        local_steps.append(mesh.local_steps)
    ended = time.monotonic()
    agreed = mesh.save(folder / "model.pt")
    figures = {
        "steps": len(local_steps),
        "seconds": time.monotonic() - began,
        "local_steps": statistics.median(local_steps),
        "slowdown": (ended - began) / workload.seconds,
        "save_steps": (time.monotonic() - ended) / workload.step_seconds,
    }
    result = {"figures": figures, "agreed": agreed, "weights": task.weights()}
    torch.save({**result, "snapshots": task.snapshots}, folder / f"result-{rank}")


if __name__ == "__main__":
    fields, rank, seconds, folder = sys.argv[1:]
    train(Workload(**json.loads(fields)), int(rank), float(seconds), Path(folder))
