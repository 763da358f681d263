#!/usr/bin/python3
"""Models of real size over slow or long links, with default settings. Needs root and NumPy.

The rows size-* compare the start and a round with the time of one model on the link. The rows far-*
compare rounds with iperf3 at a round trip of 150 ms; they need iperf3, vde-switch and
vde-wirefilter. stream_scenarios.py has the rows stream-* and dead-path, and
streaming_scenarios.py the rows fragments-*. job_scenarios.py, join_scenarios.py,
crowd_scenarios.py, large_scenarios.py and sizing_scenarios.py have the rows job-*, and
example_scenarios.py the rows example-*. job-auto-536m runs only if --only names it.
Exit status: 0 everything ran, whatever the figures; 1 a scenario failed.
"""

# The docstring above is the text of --help. Each machine is a network namespace on this host. A
# scenario names what it `needs` from this host, and its `measure` returns the results. Each result
# is a Row: a measured figure and its *bar*, the limit that the figure should meet (None: no limit).
# In a gossip *round*, each replica publishes its weights, pulls its peers' weights and averages
# (*mixes*) them. A *segment* is a slice of the model that travels as a unit.

from __future__ import annotations

import argparse
import os
import statistics
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import numpy

sys.path.insert(0, str(Path(__file__).resolve().parents[3] / "client/python/examples"))
sys.path.insert(0, str(Path(__file__).resolve().parents[2] / "testing"))

from crowd_scenarios import CROWDS, Crowd
from example_scenarios import EXAMPLES, LetterTrainer
from far_machines import FAR_NEEDS, FarMachines, iperf_mbit
from job_scenarios import JOBS, Job
from join_scenarios import JOINS
from large_scenarios import HUGE, LARGE, Large
from machine import lack
from machines import BUILD, CHECKOUT, Machines
from replicas import run_replicas
from rows import Row
from share_scenarios import SHARES, ShareScenario
from sizing_scenarios import SIZINGS
from stream_scenarios import DeadPath, StreamOnLoopback, StreamOverLink, StreamWithSmallBuffers
from streaming_scenarios import AUTO, HiddenTransfer, StreamingMemory

TENSORS = 50
ROUND_TRIP_MS = 150
# Daemons usually run long before a job. Their search for each other is no part of its start.
SETTLING_SECONDS = 3


@dataclass(frozen=True)
class Timing:
    """The timing of a replica or a run, without the first round, which opens connections."""

    start_seconds: float
    round_seconds: float
    arrived_share: float


@dataclass(frozen=True)
class Scenario:
    """One run of trainers, which gives several rows."""

    name: str
    megabytes: int
    mbit: int
    rounds: int

    @property
    def link_seconds(self) -> float:
        return self.megabytes * 8 / self.mbit

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        """Raises RuntimeError if the trainers fail, take too long, or receive nothing."""
        raise NotImplementedError

    def _run(self, machines: Machines, build: Path) -> Timing:
        machines.start_daemons(build)
        time.sleep(SETTLING_SECONDS)
        seconds_max = 45 + self.link_seconds * (7 + 2 * self.rounds)  # about twice the bars
        timings = run_replicas(lambda k: self._train(machines, k), machines.count, seconds_max)
        if not any(each.arrived_share for each in timings):
            raise RuntimeError("no segment arrived")
        return Timing(
            max(each.start_seconds for each in timings),
            statistics.mean(each.round_seconds for each in timings),
            statistics.mean(each.arrived_share for each in timings),
        )

    def _train(self, machines: Machines, k: int) -> Timing:
        import weightmesh  # from the checkout that the command line names

        weights = numpy.full((TENSORS, self.megabytes * 10**6 // 4 // TENSORS), k, numpy.float32)
        began = time.monotonic()
        with weightmesh.Mesh(
            {f"layer{index}": tensor for index, tensor in enumerate(weights)},
            run_id=self.name,
            replica_name=f"r{k}",
            replicas_min=machines.count,
            socket_path=machines.socket(k),
        ) as mesh:
            start_seconds = time.monotonic() - began
            shares, ends = [], []
            for _ in range(1 + self.rounds):
                weights[:, ::4096] += k + 1  # a cheap update that makes all segments differ
                done = mesh.step()
                shares.append(done.arrived / max(done.segments, 1))
                ends.append(time.monotonic())
        round_seconds = (ends[-1] - ends[0]) / self.rounds
        return Timing(start_seconds, round_seconds, statistics.mean(shares[1:]))

    def _arrived_row(self, what: str, timing: Timing, bar: float) -> Row:
        return Row(
            name=f"{self.name}-arrived",
            what=f"{what}: share of the segments that arrived",
            figure=timing.arrived_share,
            better="more",
            bar=bar,
            detail=f"in {self.rounds} rounds",
        )


@dataclass(frozen=True)
class Near(Scenario):
    """Four machines on one switch."""

    round_bar: float
    start_bar: float | None

    def measure(self, build: Path) -> list[Row]:
        with Machines(4, self.mbit) as machines:
            timing = self._run(machines, build)
        what = f"{self.megabytes} MB, {machines.count} namespaces at {self.mbit} Mbit/s"

        def time_row(part: str, seconds: float, bar: float | None) -> Row:
            return Row(
                name=f"{self.name}-{part}",
                what=f"{what}: time of the {part}",
                against="model bytes / link rate",
                figure=seconds / self.link_seconds,
                better="less",
                bar=bar,
                detail=f"{seconds:.2f} against {self.link_seconds:.2f} s",
            )

        return [
            self._arrived_row(what, timing, 0.99),
            time_row("round", timing.round_seconds, self.round_bar),
            time_row("start", timing.start_seconds, self.start_bar),
        ]


@dataclass(frozen=True)
class Far(Scenario):
    """Two machines that are ROUND_TRIP_MS apart."""

    loss_percent: int

    needs = FAR_NEEDS

    def measure(self, build: Path) -> list[Row]:
        with FarMachines(self.mbit, ROUND_TRIP_MS, self.loss_percent) as machines:
            plain_mbit = iperf_mbit(machines)
            timing = self._run(machines, build)
        what = (
            f"{self.megabytes} MB at {self.mbit} Mbit/s, round trip {ROUND_TRIP_MS} ms, "
            f"{self.loss_percent} % loss"
        )
        mbit = self.megabytes * 8 * timing.arrived_share / timing.round_seconds
        speed = Row(
            name=f"{self.name}-speed",
            what=f"{what}: rate at which weights arrive",
            against="iperf3 in both directions at once",
            figure=mbit / plain_mbit,
            better="more",
            bar=0.8,
            detail=f"{mbit:.1f} against {plain_mbit:.1f} Mbit/s",
        )
        return [self._arrived_row(what, timing, 0.95), speed]


AnyScenario = (
    Scenario
    | Job
    | Large
    | Crowd
    | StreamOverLink
    | StreamWithSmallBuffers
    | StreamOnLoopback
    | DeadPath
    | HiddenTransfer
    | StreamingMemory
    | ShareScenario
    | LetterTrainer
)

SCENARIOS: tuple[AnyScenario, ...] = (
    Near("size-10mb", megabytes=10, mbit=100, rounds=10, round_bar=1.15, start_bar=3.5),
    Near("size-100mb", megabytes=100, mbit=100, rounds=3, round_bar=1.15, start_bar=3.5),
    Near("size-500mb", megabytes=500, mbit=1000, rounds=4, round_bar=1.4, start_bar=None),
    Far("far-4mb-clean", megabytes=4, mbit=40, rounds=12, loss_percent=0),
    Far("far-4mb-lossy", megabytes=4, mbit=40, rounds=12, loss_percent=1),
    Far("far-40mb-clean", megabytes=40, mbit=40, rounds=3, loss_percent=0),
    Far("far-40mb-lossy", megabytes=40, mbit=40, rounds=3, loss_percent=1),
    StreamOverLink("stream-near", round_trip_ms=0, megabytes=200, rounds=5, bar=0.9),
    StreamOverLink("stream-far", round_trip_ms=150, megabytes=200, rounds=2, bar=0.8),
    StreamWithSmallBuffers("stream-buffers"),
    StreamOnLoopback("stream-loopback"),
    DeadPath("dead-path"),
    HiddenTransfer("fragments-100mb", megabytes=100, step_seconds=0.1, steps=300),
    HiddenTransfer("fragments-500mb", megabytes=500, step_seconds=0.5, steps=90, options=AUTO),
    HiddenTransfer(
        "fragments-auto-100mb", megabytes=100, step_seconds=0.1, steps=600, options=AUTO, bar=1.08
    ),
    HiddenTransfer(
        "fragments-auto-1gb",
        megabytes=1000,
        step_seconds=0.5,
        steps=120,
        options=AUTO,
        replicas=2,
        mbit=0,
    ),
    StreamingMemory(
        "fragments-auto-memory", megabytes=100, options=AUTO, replicas=4, mbit=100, bar=8
    ),
    StreamingMemory("fragments-memory-100mb", megabytes=100),
    StreamingMemory("fragments-memory-1gb", megabytes=1000),
    *JOBS,
    *JOINS,
    *LARGE,
    *CROWDS,
    *SIZINGS,
    *SHARES,
    *EXAMPLES,
)


def parse_command_line() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--build", type=Path, default=BUILD, help="has the daemon and the library")
    parser.add_argument("--checkout", type=Path, default=CHECKOUT, help="has the Python package")
    parser.add_argument("--only", default="", help="only rows whose name begins with this")
    parser.add_argument("--json", type=Path, help="append the rows to this file, one a line")
    parser.add_argument(
        "--failures",
        type=Path,
        metavar="FOLDER",
        help="for an old revision: a scenario that fails is no error; it is noted in FOLDER, "
        "and not tried again",
    )
    return parser.parse_args()


def report(scenario: AnyScenario, options: argparse.Namespace) -> bool:
    """Measures and prints the scenario's rows. False after a failure that counts as an error."""
    if options.failures and (options.failures / scenario.name).exists():
        return True
    if reason := lack(*scenario.needs):
        print(f"{scenario.name}-*: left out, because {reason}", flush=True)
        return True
    try:
        rows = scenario.measure(options.build)
    except RuntimeError as error:
        print(f"{scenario.name}-*: not measured with {options.build}: {error}", file=sys.stderr)
        if options.failures:
            options.failures.mkdir(exist_ok=True)
            (options.failures / scenario.name).touch()
        return options.failures is not None
    for row in rows:
        if row.name.startswith(options.only):
            print(row.as_text(), flush=True)
            if options.json:
                with options.json.open("a") as file:
                    print(row.as_json(), file=file)
    return True


def main() -> int:
    options = parse_command_line()
    sys.path.insert(0, str(options.checkout / "client/python"))
    os.environ["WEIGHTMESH_LIBRARY"] = str(options.build.resolve() / "lib/libweightmesh.so")
    results = [
        report(scenario, options)
        for scenario in ((HUGE,) if options.only.startswith(HUGE.name) else SCENARIOS)
        if scenario.name.startswith(options.only) or options.only.startswith(scenario.name)
    ]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
