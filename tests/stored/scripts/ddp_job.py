"""An ordinary DDP script that saves every 10 steps on rank 0, and resumes from its last save.

Usage: weightmesh run --ddp ... ddp_job.py STEPS [FAILING_STEP]

In FAILING_STEP all ranks raise an error, as if the job had crashed. Each rank writes the values
that it starts from to began.json. Rank 0 writes the values of each save to saved.json, and its
last weights to ended.json. The variable CHECKPOINT gives the saves another path than last.pt.
"""

import atexit
import json
import os
import pathlib
import sys

import torch
import torch.distributed as dist

CHECKPOINT = os.environ.get("CHECKPOINT", "last.pt")


def new_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(16, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))


def main(steps, failing_step=None):
    dist.init_process_group("gloo")
    model, step = new_model(), 0
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)

    def contents():
        return {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}

    def note(name, values):
        pathlib.Path(name).write_text(json.dumps(values, default=lambda x: x.tolist()) + "\n")

    if os.path.exists(CHECKPOINT):
        saved = torch.load(CHECKPOINT)
        step = saved["step"]
        model.load_state_dict(saved["model"])
        optimizer.load_state_dict(saved["optimizer"])
    note("began.json", contents())
    weights = model.state_dict()  # these tensors share the memory of the parameters
    if dist.get_rank() == 0:
        atexit.register(note, "ended.json", weights)
    wrapped = torch.nn.parallel.DistributedDataParallel(model)
    torch.manual_seed(dist.get_rank())
    while step < steps:
        if step == failing_step:
            raise RuntimeError("the script fails on purpose")
        batch = torch.randn(8, 16)
        optimizer.zero_grad()
        (wrapped(batch) - batch[:, :1]).square().mean().backward()
        optimizer.step()
        step += 1
        if step % 10 == 0:
            if dist.get_rank() == 0:
                torch.save(contents(), CHECKPOINT)
                note("saved.json", contents())
            dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
