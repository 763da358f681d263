"""A trainer with a chosen bottleneck, for launcher_bottleneck_test.py.

Its one argument is JSON with the arguments of `train`. It ends when the file `end` exists.

The test checks that weightmesh names what limits a job. `shape` sets the model's size and `seconds`
the step time. `starves` takes the CPU from the library's threads, and `agrees` asks for an exact
average after every step.
"""

import json
import os
import subprocess
import sys
import time

import numpy

import weightmesh


def starve_owner():
    """Starves the library's threads that combine the replicas' updates (its work as *owner*).

    Those threads use SCHED_BATCH. They get the lowest priority, on a core that is kept busy.
    """
    core = {min(os.sched_getaffinity(0))}
    others = os.sched_getaffinity(0) - core or core
    for _ in range(4):  # four busy loops leave each such thread 0.4 % of the core
        os.sched_setaffinity(subprocess.Popen(["sh", "-c", "while :; do :; done"]).pid, core)
    for thread in map(int, os.listdir("/proc/self/task")):
        if os.sched_getscheduler(thread) == os.SCHED_BATCH:
            os.sched_setaffinity(thread, core)
            os.setpriority(os.PRIO_PROCESS, thread, 19)
        else:
            os.sched_setaffinity(thread, others)


def train(shape=(64, 64), seconds=0.1, starves=False, agrees=False, **options):
    weights = numpy.ones(shape, "f")
    noise = 1e-3 * numpy.random.default_rng().standard_normal(min(weights.size, 2**21) + 999, "f")
    moved = weights.reshape(-1)[: len(noise) - 999]
    with weightmesh.Mesh({"w": weights}, **{"local_steps": "auto", **options}) as mesh:
        while not os.path.exists("end"):
            moved += noise[mesh.steps % 999 :][: len(moved)]
            time.sleep(seconds)
            mesh.step(0.25)
            if starves and mesh.steps >= 3:
                starves = False
                starve_owner()
            if agrees:
                mesh.consensus()


train(**json.loads(sys.argv[1]))
