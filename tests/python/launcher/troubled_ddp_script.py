"""A torchrun script that can hang, slow down or fail, for launcher_findings_test.py.

Its argument is JSON. A test controls it by creating these files in its folder:

hang.RANK, slow.RANK  That rank's data loader hangs, or is slow, while the file exists.
fail.RANK             That rank raises an error.
end                   All ranks end at their next collective.
"""

import itertools
import json
import sys
import time
from pathlib import Path

import torch
from torch import distributed as dist


def load_batch(rank: int, width: int) -> torch.Tensor:
    if Path(f"fail.{rank}").exists():
        raise OSError("the disk has failed")
    while Path(f"hang.{rank}").exists():
        time.sleep(0.1)
    time.sleep(0.8 if Path(f"slow.{rank}").exists() else 0.2)
    return torch.randn(4, width)


def train(
    width: int = 8, reduces_every: int = 1, reduced_floats: int = 1, evaluates_every: int = 0
) -> None:
    dist.init_process_group("gloo")
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(width, width))
    optimizer = torch.optim.SGD(model.parameters(), 0.01)
    for step in itertools.count(1):
        model(load_batch(dist.get_rank(), width)).square().mean().backward()
        optimizer.step()
        optimizer.zero_grad()
        if step == 10:
            print("step 10", file=sys.stderr)
        if evaluates_every and step % evaluates_every == 0:
            with torch.no_grad():
                model.eval()(torch.randn(4, width))
            model.train()
        if reduces_every and step % reduces_every == 0:
            values = torch.randn(reduced_floats)
            values[0] = Path("end").exists()
            dist.all_reduce(values)
            if values[0]:
                break
    dist.destroy_process_group()


if __name__ == "__main__":
    train(**json.loads(sys.argv[1]))
