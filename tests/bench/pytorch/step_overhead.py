"""The time of mesh.step() outside the library's exchange, on 160 tensors of 100 MB in all.

    client/python/examples/run.sh -n 2 tests/bench/pytorch/step_overhead.py [WIDTH]

It counts the processor time of the trainer's thread, not its waits. The exchange empties the
processor's caches. With WIDTH 8 the tensors are so small that the caches stay warm.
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
        inside, whole = [], []
        mesh._replica._exchange = timed(mesh._replica._exchange, inside)
        step = timed(mesh.step, whole)
        for _ in range(100):
            step()
    if os.environ["RANK"] == "0":
        beyond = statistics.median(a - b for a, b in zip(whole, inside))
        print(f"median: publish and mix {statistics.median(inside):.1f} ms, the rest {beyond:.3f} ms")


def timed(function, milliseconds):
    def call(*arguments):
        began = time.thread_time()
        result = function(*arguments)
        milliseconds.append(1000 * (time.thread_time() - began))
        return result

    return call


if __name__ == "__main__":
    main()
