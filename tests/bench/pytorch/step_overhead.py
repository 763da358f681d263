"""The time of mesh.step() outside the library's exchange, on 160 tensors of 100 MB in all.

    client/python/examples/run.sh -n 2 tests/bench/pytorch/step_overhead.py [WIDTH]

It counts the processor time of the trainer's thread, not its waits. The exchange empties the
processor's caches. With WIDTH 8 the tensors are so small that the caches stay warm.

For comparison it times the least that any wrapper must do after the same exchange: read the address
of each tensor, and raise its version for autograd.
"""
import os
import statistics
import sys
import time

import torch

import weightmesh


def main():
    width = int(sys.argv[1]) if sys.argv[1:] else 559
    model = torch.nn.Sequential(*(torch.nn.Linear(width, width) for _ in range(80)))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    state = {"schedule": torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 1000)}
    replicas = int(os.environ["WORLD_SIZE"])
    with weightmesh.Mesh(model, "overhead", replicas_min=replicas, init="own", state=state) as mesh:
        inside, whole, least = [], [], []
        replica, weights = mesh._replica, mesh._weights
        exchange, values = replica._exchange, list(model.parameters())
        step = timed(mesh.step, whole)
        for _ in range(100):
            step()
        bare = timed(lambda: (list(map(torch.Tensor.data_ptr, values)), weights._raise_versions()), least)
        for _ in range(100):
            timed(exchange, inside)(replica._handle, weights.loaded, replica._done)
            bare()
    if os.environ["RANK"] == "0":
        beyond = statistics.median(whole) - statistics.median(inside)
        print(f"median: publish and mix {statistics.median(inside):.1f} ms, the rest {beyond:.3f} ms")
        print(f"addresses and versions alone: {statistics.median(least):.3f} ms")


def timed(function, milliseconds):
    def call(*arguments):
        began = time.thread_time()
        result = function(*arguments)
        milliseconds.append(1000 * (time.thread_time() - began))
        return result

    return call


if __name__ == "__main__":
    main()
