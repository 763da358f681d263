"""The trainer of join_scenarios.py, which measures the time and the memory that a join takes.

Usage: joining_trainer.py donor|joiner READY_FILE LOCAL_STEPS

The donor starts the run, creates READY_FILE, and steps until that file is gone. The joiner waits
for the file, receives the donor's weights and AdamW state, removes the file, and prints its figures
as JSON.
"""

import json
import os
import re
import sys
import threading
import time
from pathlib import Path

import torch
from resident import daemon_of

import weightmesh

LAYERS, WIDTH = 20, 2500  # 0.5 GB
STEP_SECONDS = 0.2  # stands for the GPU


def memory(daemon):
    """Returns the bytes in use by this process and its daemon.

    The largest shared mapping is left out. It is the buffer for exchanging weights (the arena),
    which a replica needs with or without a join.
    """
    statuses = "".join(Path(f"/proc/{each}/status").read_text() for each in ("self", daemon))
    shared = re.findall(r"(?m)^(\w+)-(\w+) .*memfd:", Path("/proc/self/maps").read_text())
    private = 1024 * sum(map(int, re.findall(r"RssAnon:\s*(\d+)", statuses)))
    return private + sum(sorted(int(end, 16) - int(begin, 16) for begin, end in shared)[:-1])


def donate(model, optimizer, options, ready):
    with weightmesh.Mesh(model, **options) as mesh:
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        optimizer.step()
        optimizer.zero_grad()
        for _ in range(5):
            mesh.step()
        ready.touch()
        while ready.exists():
            time.sleep(STEP_SECONDS)
            mesh.step()


def join(model, optimizer, options, ready):
    """Joins while a thread samples the memory, and checks the optimizer's state.

    After one step with gradients of 1, AdamW's moments are 0.1 and 0.001. With "auto" the donor may
    send a *brief* state, which lacks the first moment.
    """
    while not ready.exists():
        time.sleep(0.1)
    daemon = daemon_of(os.environ["WEIGHTMESH_SOCKET"])
    samples = [memory(daemon)]
    has_joined = threading.Event()

    def sample():
        while not has_joined.wait(0.02):
            samples.append(memory(daemon))

    threading.Thread(target=sample, daemon=True).start()
    began = time.monotonic()
    with weightmesh.Mesh(model, **options):
        seconds = time.monotonic() - began
        has_joined.set()
        ready.unlink()
    states = [optimizer.state[parameter] for parameter in model.parameters()]
    is_brief = options["local_steps"] == "auto" and not states[0]["exp_avg"].any()
    due = {"exp_avg": 0.0 if is_brief else 0.1, "exp_avg_sq": 0.001}
    if not all(each[name].allclose(torch.tensor(due[name])) for each in states for name in due):
        raise RuntimeError("the optimizer's state has not arrived")
    model_bytes = 4 * LAYERS * WIDTH**2
    moments_bytes = 2 * model_bytes
    outer_bytes = model_bytes if options["local_steps"] else 0  # the outer optimizer's buffers
    extra_bytes = max(samples) - samples[0] - moments_bytes - outer_bytes
    figures = {"seconds": seconds, "bytes": model_bytes + moments_bytes, "memory": extra_bytes}
    print(json.dumps(figures))


def main(role, ready, local_steps):
    model = torch.nn.Sequential(*(torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS)))
    optimizer = torch.optim.AdamW(model.parameters())
    options = {"state": {"optimizer": optimizer}, "local_steps": local_steps or None}
    (donate if role == "donor" else join)(model, optimizer, options, Path(ready))


if __name__ == "__main__":
    main(*sys.argv[1:])
