"""Scenarios of fragments: the time and the memory that they cost. For model_bench.py.

A sleep stands for the work of a GPU. The weights and the transfers are real.
"""

from __future__ import annotations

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
_RUN_SECONDS_MAX = 600


def _weights(megabytes: int) -> Any:
    """Equal on all replicas. Every page is written, so it counts as resident."""
    row = numpy.random.default_rng(1).standard_normal(megabytes * 10**6 // 4 // _TENSORS, "f")
    return numpy.tile(row, (_TENSORS, 1))


def _mesh(machines: Machines, k: int, weights: Any, options: dict[str, Any]) -> weightmesh.Mesh:
    import weightmesh  # from the checkout that the command line names

    return weightmesh.Mesh(
        {f"layer{index}": tensor for index, tensor in enumerate(weights)},
        run_id="streaming",
        replica_name=f"r{k}",
        replicas_min=machines.count,
        socket_path=machines.socket(k),
        **options,
    )


def _compute(weights: Any, k: int, seconds: float) -> None:
    end = time.monotonic() + seconds
    weights[:, ::65536] += 1e-3 * (k + 1)  # a cheap update that makes all segments differ
    time.sleep(max(end - time.monotonic(), 0))


@dataclass(frozen=True)
class HiddenTransfer:
    """All steps from the first on count."""

    name: str
    megabytes: int
    step_seconds: float
    steps: int
    options: dict[str, Any] = field(default_factory=lambda: STREAMS)
    replicas: int = 4
    mbit: int = 100  # 0: not shaped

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
                bar=1.1,
                detail=f"{1000 * with_mesh:.1f} against {1000 * without:.1f} ms; "
                f"{max(local_steps)} local steps in the end",
            )
        ]

    def _train_alone(self, k: int) -> float:
        weights, steps, began = _weights(self.megabytes), 6, time.monotonic()
        for _ in range(steps):
            _compute(weights, k, self.step_seconds)
        return (time.monotonic() - began) / steps

    def _train(self, machines: Machines, k: int) -> tuple[float, float, int]:
        weights, due, arrived = _weights(self.megabytes), 0, 0
        with _mesh(machines, k, weights, self.options) as mesh:
            began = time.monotonic()
            for _ in range(self.steps):
                _compute(weights, k, self.step_seconds)
                done = mesh.step()
                due, arrived = due + done.segments, arrived + done.arrived
            return (time.monotonic() - began) / self.steps, arrived / max(due, 1), mesh.local_steps


@dataclass(frozen=True)
class StreamingMemory:
    """Two machines. The peak is that of a start with other weights, training and a consensus."""

    name: str
    megabytes: int
    options: dict[str, Any] = field(default_factory=lambda: STREAMS)

    needs = ("networks",)

    def measure(self, build: Path) -> list[Row]:
        with Machines(2, 0) as machines:
            machines.start_daemons(build)
            results = run_replicas(lambda k: self._train(machines, k), 2, _RUN_SECONDS_MAX)
        training, peak = (max(each) / (self.megabytes * 10**6 / 4) for each in zip(*results))
        return [
            Row(
                name=self.name,
                what=f"{self.megabytes} MB, {self.options}: peak of trainer and daemon "
                "beyond the model",
                figure=peak,
                unit="B/param",
                better="less",
                bar=7,
                detail=f"{training:.2f} while it trains",
            )
        ]

    def _train(self, machines: Machines, k: int) -> tuple[int, int]:
        import weightmesh  # noqa: F401  (its modules are no memory of a run)

        weights = _weights(self.megabytes)
        weights += k
        daemon, before = daemon_of(machines.socket(k)), resident_bytes(None)
        samples, is_done = [0], threading.Event()

        def watch() -> None:
            while not is_done.wait(0.01):
                samples.append(resident_bytes(daemon) - before)

        threading.Thread(target=watch, daemon=True).start()
        with _mesh(machines, k, weights, {**self.options, "local_steps_from": 0}) as mesh:
            for _ in range(45):
                _compute(weights, k, 0)
                mesh.step()
            training = resident_bytes(daemon) - before
            if not mesh.consensus():
                raise RuntimeError("no consensus")
        is_done.set()
        return training, max(training, *samples)
