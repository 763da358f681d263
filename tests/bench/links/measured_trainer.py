"""One machine of job_scenarios.py: a trainer under `weightmesh run`. It prints its figures as JSON.

Usage: measured_trainer.py MEGABYTES STEPS PAUSE_SECONDS SETTLING_STEPS [CHECKPOINT] [--auto]

It syncs arrays of the given size, and sleeps in place of computing. The figures are the time, the
bytes sent, the daemon's CPU time and memory, and the fraction of the model's slices (segments) that
arrived. The first SETTLING_STEPS have no pause and are not measured. With CHECKPOINT it also times
`mesh.save`.
"""

from __future__ import annotations

import json
import os
import sys
import time
from pathlib import Path
from typing import Any

import numpy

import weightmesh

_TENSORS = 50
_FIRST_STEPS = 2  # they open connections, and do not count


def _own_daemon() -> Path:
    for child in Path(f"/proc/{os.getppid()}/task/{os.getppid()}/children").read_text().split():
        if Path(f"/proc/{child}/comm").read_text() == "weightmeshd\n":
            return Path("/proc", child)
    raise RuntimeError("this trainer's launcher has no daemon")


def _counters(daemon: Path) -> numpy.typing.NDArray[numpy.float64]:
    """Seconds, bytes that this machine has sent, and the daemon's processor seconds."""
    fields = (daemon / "stat").read_text().rpartition(")")[2].split()
    processor = (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")
    sent = int(Path("/sys/class/net/wire/statistics/tx_bytes").read_text())
    return numpy.array([time.monotonic(), sent, processor])


def main(
    megabytes: float,
    steps: int,
    pause_seconds: float,
    settling: int,
    checkpoint: str | None = None,
    **options: Any,
) -> None:
    weights = numpy.zeros((_TENSORS, int(megabytes * 10**6 / 4 / _TENSORS)), numpy.float32)
    own = numpy.random.default_rng().normal(size=weights[:, ::4096].shape) / 1000
    daemon = _own_daemon()
    figures: dict[str, object] = {}
    local_steps = []
    tensors = {f"layer{k}": tensor for k, tensor in enumerate(weights)}
    with weightmesh.Mesh(tensors, **options) as mesh:
        due = arrived = 0
        before = _counters(daemon)
        for step in mesh.until(settling + _FIRST_STEPS + steps):
            figures.setdefault("began_at", time.monotonic())
            if step <= settling + _FIRST_STEPS:
                before, due, arrived = _counters(daemon), 0, 0
            time.sleep(pause_seconds if step >= settling else 0)
            weights[:, ::4096] += own  # cheap, and all segments differ
            done = mesh.step()
            due, arrived = due + done.segments, arrived + done.arrived
            local_steps.append(mesh.local_steps if options else 1)
        figures.update(zip(("seconds", "sent", "processor"), _counters(daemon) - before))
        memory = (daemon / "status").read_text().partition("RssAnon:")[2].split()[0]
        figures.update(arrived=arrived / max(due, 1), memory=int(memory) / 1024)
        figures.update(local_steps=numpy.mean(local_steps[len(local_steps) // 2 :]))
        if checkpoint is not None:
            before = _counters(daemon)
            if not mesh.save(checkpoint):
                raise RuntimeError("the replicas have not agreed")
            figures.update(zip(("save_seconds", "save_sent"), _counters(daemon) - before))
    print(json.dumps(figures))


if __name__ == "__main__":
    size, count, pause, settle, *path = (word for word in sys.argv[1:] if word != "--auto")
    given = {"local_steps": "auto"} if "--auto" in sys.argv else {}
    main(float(size), int(count), float(pause), int(settle), *path, **given)
