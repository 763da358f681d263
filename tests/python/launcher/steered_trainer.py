"""An endless trainer with a checkpoint, for tests of `weightmesh stop` and similar commands.

Its argument is the checkpoint's path, and it prints its events as lines of JSON. Each step adds a
random amount to each weight, so the replicas' saved weights are equal only if they were averaged.
"""

import json
import os
import sys
import time

import numpy

import weightmesh


def report(event, **facts):
    os.write(1, json.dumps({"event": event, **facts}).encode() + b"\n")


def main(path):
    model = {"w": numpy.zeros(4096, "f4")}
    mesh = weightmesh.Mesh(model, local_steps="auto", checkpoint=path)
    report("entered", step=mesh.steps, name=mesh.replica_name, weight=float(model["w"][0]))
    random = numpy.random.default_rng(mesh.seed)
    for step in mesh.until(1_000_000):
        time.sleep(0.05)  # stands for the GPU
        model["w"] += random.random(4096, "f4")
        mesh.step()
        mesh.report("loss", 0.5)
        report("step", step=step, replicas=mesh.replicas())


if __name__ == "__main__":
    main(sys.argv[1])
