"""A trainer for the tests of `weightmesh run`. It needs the package and NumPy, and no checkout.

Usage: launched_trainer.py [STEPS]        without STEPS it trains for ever

It prints lines of JSON: "ready" before the Mesh, "mixed" after the first round in which all
segments have arrived, and again after each SIGUSR1, and "end" after the consensus. Each replica
pulls its weights to another random number, so only the mesh can make them equal.

A *round* is one exchange of weights, which travel in slices (*segments*). The *consensus* is an
exact average of all replicas.
"""

import json
import os
import random
import signal
import sys
import time

import numpy

import weightmesh


def report(event, **facts):
    os.write(1, (json.dumps({"event": event, "at": time.monotonic(), **facts}) + "\n").encode())


def seconds_since_start():
    with open("/proc/self/stat") as file:
        ticks = int(file.read().rpartition(")")[2].split()[19])
    return time.clock_gettime(time.CLOCK_BOOTTIME) - ticks / os.sysconf("SC_CLK_TCK")


def main(steps=float("inf")):
    asked = [True]
    signal.signal(signal.SIGUSR1, lambda *_: asked.append(True))
    target = random.random()
    weights = numpy.full(100_000, target, numpy.float32)
    report("ready", pid=os.getpid(), own_start=seconds_since_start())
    with weightmesh.Mesh({"w": weights}) as mesh:
        while mesh.steps < steps:
            weights += 0.1 * (target - weights)
            was_asked = bool(asked)
            done = mesh.step()
            if was_asked and done.arrived == done.segments > 0:
                asked.pop()
                report("mixed", run_id=mesh.run_id, name=mesh.replica_name, step=mesh.steps)
            time.sleep(0.01)
        agreed = mesh.consensus()
        report("end", agreed=agreed, weight=float(weights.mean()))


if __name__ == "__main__":
    main(*map(int, sys.argv[1:]))
