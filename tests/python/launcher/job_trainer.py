"""A trainer for the tests of jobs. It prints its events as lines of JSON.

The model has two values: `origin`, which it begins with and which no training changes, and
`training`, to which each step adds 1. So they tell from which model the weights stem, and how far.

The events are "ready" (before the Mesh exists), "entered", "mixed" or "alone" (a step with or
without weights from a peer), "saved", "left" and "end". The options let a test pause the trainer on
a file, or make it fail at a step.
"""

import argparse
import json
import os
import pathlib
import random
import signal
import sys
import time

import numpy

import weightmesh

_APPENDS = os.O_WRONLY | os.O_CREAT | os.O_APPEND


def parse():
    parser = argparse.ArgumentParser()
    add = parser.add_argument
    add("--steps", type=int, default=10**9)
    add("--steps-file", type=pathlib.Path, help="if it exists, it holds --steps")
    add("--origin", type=float, default=random.randrange(1, 2**20))
    add("--before", type=pathlib.Path, help="waits for this file before the Mesh")
    add("--after", type=pathlib.Path, help="waits for this file after leaving")
    add("--save", help="at the end, also after SIGTERM or SIGUSR1")
    add("--save-at", type=int, help="also at this step")
    add("--resume")
    add("--fail-at", type=int, help="in its first life; 0: before the Mesh")
    add("--run-id")
    add("--events", type=pathlib.Path, help="a folder with a file for each process")
    return parser.parse_args()


def await_file(path):
    while path is not None and not path.exists():
        time.sleep(0.02)


def main(given):
    output = os.open(given.events / str(os.getpid()), _APPENDS) if given.events else 1

    def report(event, **facts):
        line = json.dumps({"event": event, "at": time.monotonic(), **facts})
        os.write(output, f"{line}\n".encode())

    def steps():
        has_file = given.steps_file is not None and given.steps_file.exists()
        return int(given.steps_file.read_text()) if has_file else given.steps

    signals = []
    for number in (signal.SIGTERM, signal.SIGUSR1) if given.save else ():
        signal.signal(number, lambda *_: signals.append(1))
    fails_at = given.fail_at if os.environ["WEIGHTMESH_RESTART_COUNT"] == "0" else None
    report("ready", pid=os.getpid(), environment=dict(os.environ))
    await_file(given.before)
    if fails_at == 0:
        sys.exit("cannot read the data")
    model = {"origin": numpy.full(64, given.origin, "f4"), "training": numpy.zeros(64, "f4")}

    def state():
        return {"step": mesh.steps, **{name: float(value[0]) for name, value in model.items()}}

    with weightmesh.Mesh(model, given.run_id, resume=given.resume) as mesh:
        report("entered", **state())
        while mesh.steps < steps() and not mesh.should_stop:
            time.sleep(0.02)
            model["training"] += 1
            done = mesh.step()
            report("mixed" if done.arrived else "alone", replicas=mesh.replicas(), **state())
            if mesh.steps == given.save_at:
                mesh.save(given.save)
            if mesh.steps == fails_at:
                os._exit(3)
            if signals:
                break
        if given.save:
            report("saved", agreed=mesh.save(given.save), **state())
    report("left", **state())
    await_file(given.after)
    report("end", signals=len(signals), **state())


if __name__ == "__main__":
    main(parse())
