"""How fast four replicas train over slow links, and while one of them is killed. Run it as root.

    timing.py links alone mesh-local-int8 ddp    # the time of a step at 100 Mbit/s, for a model of 10 MB
    timing.py gpt alone mesh-local ddp           # the same for the GPT of the examples
    timing.py kills mesh torchft                 # the steps of the others, with kills and without

"local" in a method's name means 30 steps between two exchanges. trainer.py has the methods.
"""
import argparse
import collections
import os
import pathlib
import statistics
import sys
import time

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parents[3] / "client/python/examples"))

from machines import BUILD, Machines

HERE = pathlib.Path(__file__).resolve().parent
METHODS = "alone mesh mesh-local mesh-local-int8 ddp".split()
METHODS += "torchft torchft-ddp torchft-local hivemind-local".split()
REPLICAS = 4
WAIT_SECONDS_MAX = 300
Step = collections.namedtuple("Step", "time bytes replicas")


class Job:
    """Starts all replicas, and waits until they train together."""

    def __init__(self, machines, method, width):
        self._machines, self._method, self._width = machines, method, width
        self._folder = machines.folder
        self._trainers = {}
        if method.startswith("torchft"):
            lighthouse = pathlib.Path(sys.executable).with_name("torchft_lighthouse")
            self._run(0, lighthouse, "--min_replicas=3", "--join_timeout_ms=1000")
        for rank in range(REPLICAS):
            self.start(rank)
        self.wait(lambda rank: sum(step.replicas == REPLICAS for step in self.steps(rank)) >= 5)

    def start(self, rank):
        if self._method.startswith("mesh"):
            self._machines.start_daemon(rank)
        arguments = self._method, rank, self._width, self._folder
        self._trainers[rank] = self._run(rank, sys.executable, HERE / "trainer.py", *arguments)

    def steps(self, rank):
        file = self._folder / f"steps-{rank}"
        lines = file.read_text().split("\n")[:-1] if file.exists() else []
        return [Step(*map(float, line.split())) for line in lines]

    def wait(self, is_done):
        end = time.monotonic() + WAIT_SECONDS_MAX
        while not all(map(is_done, range(REPLICAS))):
            if time.monotonic() > end or self.has_crashed():
                self.fail()
            time.sleep(0.5)

    def has_crashed(self):
        return any(trainer.poll() is not None for trainer in self._trainers.values())

    def fail(self):
        sys.exit(f"{self._method} does not train:\n{(self._folder / 'log').read_text()[-3000:]}")

    def _run(self, rank, *command):
        with open(self._folder / "log", "a") as log:
            return self._machines.start(rank, command, stdout=log, stderr=log)


def links(method, width=500, times=1):
    count = times * (120 if "local" in method or method == "alone" else 20)
    with Machines(REPLICAS, mbit=100, queue_ms=50) as machines:
        job = Job(machines, method, width)
        first = max(len(job.steps(rank)) for rank in range(REPLICAS))
        if "local" in method:
            first += 45 - first % 30  # in the middle between two exchanges
        job.wait(lambda rank: len(job.steps(rank)) > first + count)
        runs = [job.steps(rank)[first : first + count + 1] for rank in range(REPLICAS)]
    seconds = statistics.mean(run[-1].time - run[0].time for run in runs) / count
    sent = statistics.mean(run[-1].bytes - run[0].bytes for run in runs) / count
    partial = sum(step.replicas != REPLICAS for run in runs for step in run)
    return f"{1000 * seconds:.1f} ms and {sent / 1000:.0f} kB a step; {partial} steps without all four"


def gpt(method):
    return links(method, width=0, times=2)


def kills(method):
    """A quiet minute. Then ten times: the last machine dies, and starts again after 10 of 30 s."""
    victim = REPLICAS - 1
    with Machines(REPLICAS, mbit=0) as machines:
        job = Job(machines, method, 160)
        began = time.monotonic()
        time.sleep(60)
        middle = time.monotonic()
        returns = 0
        for _ in range(10):
            machines.kill(victim)
            before = len(job.steps(victim))
            time.sleep(10)
            job.start(victim)
            time.sleep(20)
            if job.has_crashed():
                job.fail()
            returns += any(step.replicas == REPLICAS for step in job.steps(victim)[before:])
        ended = time.monotonic()
        times = [step.time for rank in range(victim) for step in job.steps(rank)]
    quiet, killed = (
        sum(start <= at < end for at in times) / (end - start) / victim
        for start, end in ((began, middle), (middle, ended))
    )
    return f"{killed:.2f} of {quiet:.2f} steps a second: {killed / quiet:.3f}; back {returns} of 10 times"


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    rows = {row.__name__: row for row in (links, gpt, kills)}
    parser.add_argument("row", choices=rows)
    parser.add_argument("methods", nargs="+", choices=METHODS)
    options = parser.parse_args()
    package = HERE.parents[2] / "client/python"
    paths = [str(package), str(package / "examples"), *filter(None, [os.environ.get("PYTHONPATH")])]
    os.environ.update(
        WEIGHTMESH_LIBRARY=str(BUILD / "lib/libweightmesh.so"),
        PYTHONPATH=":".join(paths),
        GLOO_SOCKET_IFNAME="wire",
        OMP_NUM_THREADS="1",
    )
    measure = rows[options.row]
    for method in options.methods:
        print(f"{method:18}{measure(method)}", flush=True)


if __name__ == "__main__":
    main()
