"""Benchmarks of syncing in the background: how much it slows a step, and its memory.

With *fragments*, each round syncs only one part of the model, while the trainer computes. Some
scenarios use local_steps="auto" instead. Each machine is a network namespace on this host. A sleep
stands for the work of a GPU, but the weights and the transfers are real.

model_bench.py checks each scenario's `needs` and calls its `measure`. Each result is a Row: a
measured figure and its *bar*, the limit that the figure should meet (None: no limit).
"""

from __future__ import annotations

import itertools
import statistics
import threading
import time
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy
from machines import Machines
from replicas import run_replicas
from resident import daemon_of, resident_bytes
from rows import Row

if TYPE_CHECKING:
    import weightmesh

STREAMS = {"local_steps": 30, "fragments": 10, "wire": "mod4", "peers": 2}
AUTO = {"local_steps": "auto"}
_TENSORS = 50
_COLUMNS = 1000
_RUN_SECONDS_MAX = 600


class PretendedTraining:
    """Matrices that begin equal on all replicas, and move by noise, as in a pretraining.

    So the outer step of "auto" does all its work. A step moves only one matrix, to spare the cores.
    """

    def __init__(self, megabytes: int, replica: int) -> None:
        shape = megabytes * 10**6 // 4 // _TENSORS // _COLUMNS, _COLUMNS
        first = numpy.random.default_rng(0).standard_normal(shape, "f")
        self.weights = numpy.tile(first, (_TENSORS, 1, 1))  # every page is written, so resident
        self._move = 0.1 * numpy.random.default_rng(1 + replica).standard_normal(shape, "f")
        self._turns = itertools.cycle(range(_TENSORS))

    def step(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        self.weights[next(self._turns)] += self._move
        self.weights[:, ::64, 0] += 0.01 * self._move[::64, 0]  # all segments differ
        time.sleep(max(end - time.monotonic(), 0))


def _mesh(
    machines: Machines, k: int, weights: numpy.ndarray, options: dict[str, Any]
) -> weightmesh.Mesh:
    import weightmesh  # from the checkout that the command line names

    return weightmesh.Mesh(
        {f"layer{index}": tensor for index, tensor in enumerate(weights)},
        run_id="streaming",
        replica_name=f"r{k}",
        replicas_min=machines.count,
        socket_path=machines.socket(k),
        **options,
    )


@dataclass(frozen=True)
class HiddenTransfer:
    """Compares the time of a step with and without syncing. No warm-up steps are left out."""

    name: str
    megabytes: int
    step_seconds: float
    steps: int
    options: dict[str, Any] = field(default_factory=lambda: STREAMS)
    replicas: int = 4
    mbit: int = 100  # 0: not shaped
    bar: float = 1.1

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        with Machines(self.replicas, self.mbit) as machines:
            machines.start_daemons(build)
            alone = run_replicas(self._train_alone, self.replicas, _RUN_SECONDS_MAX)
            results = run_replicas(
                lambda k: self._train(machines, k), self.replicas, _RUN_SECONDS_MAX
            )
        seconds, shares, local_steps = zip(*results)
        if min(shares) < 0.99:
            raise RuntimeError(f"only {min(shares):.0%} of the segments arrived")
        with_mesh, without = statistics.mean(seconds), statistics.mean(alone)
        link = f"at {self.mbit} Mbit/s" if self.mbit else "not shaped"
        return [
            Row(
                name=self.name,
                what=f"{self.megabytes} MB, {self.replicas} namespaces {link}, "
                f"{self.options}: a step",
                against="no mesh",
                figure=with_mesh / without,
                better="less",
                bar=self.bar,
                detail=f"{1000 * with_mesh:.1f} against {1000 * without:.1f} ms; "
                f"{max(local_steps)} local steps in the end",
            )
        ]

    def _train_alone(self, k: int) -> float:
        training = PretendedTraining(self.megabytes, k)
        steps = 6
        began = time.monotonic()
        for _ in range(steps):
            training.step(self.step_seconds)
        return (time.monotonic() - began) / steps

    def _train(self, machines: Machines, k: int) -> tuple[float, float, int]:
        """Returns the seconds per step, the share of segments that arrived, and the local steps."""
        training = PretendedTraining(self.megabytes, k)
        due = arrived = 0
        with _mesh(machines, k, training.weights, self.options) as mesh:
            began = time.monotonic()
            for _ in range(self.steps):
                training.step(self.step_seconds)
                done = mesh.step()
                due, arrived = due + done.segments, arrived + done.arrived
            return (time.monotonic() - began) / self.steps, arrived / max(due, 1), mesh.local_steps


@dataclass(frozen=True)
class StreamingMemory:
    """Measures peak memory over a start with unequal weights, training and an exact average."""

    name: str
    megabytes: int
    options: dict[str, Any] = field(default_factory=lambda: STREAMS)
    replicas: int = 2
    mbit: int = 0  # 0: not shaped
    bar: float = 7

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        with Machines(self.replicas, self.mbit) as machines:
            machines.start_daemons(build)
            results = run_replicas(
                lambda k: self._train(machines, k), self.replicas, _RUN_SECONDS_MAX
            )
        training, peak = (max(each) / (self.megabytes * 10**6 / 4) for each in zip(*results))
        return [
            Row(
                name=self.name,
                what=f"{self.megabytes} MB, {self.options}: peak of trainer and daemon "
                "beyond the model",
                figure=peak,
                unit="B/param",
                better="less",
                bar=self.bar,
                detail=f"{training:.2f} while it trains",
            )
        ]

    def _train(self, machines: Machines, k: int) -> tuple[int, int]:
        """Returns the bytes beyond the model after the last step, and at the peak."""
        import weightmesh  # noqa: F401  (its modules are no memory of a run)

        training = PretendedTraining(self.megabytes, k)
        training.weights += k
        daemon = daemon_of(machines.socket(k))
        before = resident_bytes(daemon=None)
        samples = [0]
        is_done = threading.Event()

        def watch() -> None:
            while not is_done.wait(0.01):
                samples.append(resident_bytes(daemon) - before)

        threading.Thread(target=watch, daemon=True).start()
        with _mesh(machines, k, training.weights, {**self.options, "local_steps_from": 0}) as mesh:
            # "auto" does not wait for its exchanges, and needs a few to fill its buffers.
            steps, seconds = (150, 0.1) if self.options == AUTO else (45, 0)
            for _ in range(steps):
                training.step(seconds)
                mesh.step()
            usual = resident_bytes(daemon) - before
            if not mesh.consensus():
                raise RuntimeError("no consensus")
        is_done.set()
        return usual, max(usual, *samples)
