"""One machine of large_scenarios.py: a trainer under `weightmesh run`. It prints figures as JSON.

Usage: large_trainer.py founder|joiner BEGUN_FILE WORKLOAD_JSON

It pretends to train a transformer with local_steps="auto", and measures the time, memory and
traffic that the sync costs. A *founder* starts the run. It creates BEGUN_FILE when it is time for
the *joiner*, a late machine, to start. Workload.joiner selects one of three scenarios:

- "none": there is no joiner. The job ends with a global average.
- "early": the joiner starts after a tenth of the steps. The job ends with a global average.
- "last": the joiner starts after the measured steps, and the job ends as soon as it has joined.

With a joiner, the model has an AdamW optimizer, whose state the founders can hand over.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from pathlib import Path
from typing import TYPE_CHECKING, Literal, NamedTuple
from collections.abc import Iterator

import numpy
from resident import daemon_of

if TYPE_CHECKING:
    import torch

    import weightmesh

_FIRST_SIZE, _STEP_SIZE = 0.02, 0.001  # typical sizes of a weight and of its change in one step
_SLICE_WEIGHTS = 1 << 17  # noise is added in slices of this many weights
_HEADER_BYTES = 66  # of Ethernet, IPv4 and TCP
# The counters of `wire`, the network interface that links this machine's namespace to the others.
_LINK_STATISTICS = Path("/sys/class/net/wire/statistics")
_LONG_RUN = 10**6  # the run's stated length; only its first steps are taken


class Workload(NamedTuple):
    """A transformer's tensors. A step adds noise to them, and a sleep stands for the GPU."""

    layers: int
    width: int
    words: int  # the size of the vocabulary
    step_seconds: float
    steps: int
    joiner: Literal["none", "early", "last"] = "none"

    @property
    def has_joiner(self) -> bool:
        return self.joiner != "none"

    def shapes(self) -> list[tuple[int, int]]:
        width = self.width
        layer = [(3 * width, width), (width, width), (4 * width, width), (width, 4 * width)]
        return [(self.words, width), *self.layers * [*layer, (1, width), (1, width)]]

    def weights(self) -> int:
        return sum(rows * columns for rows, columns in self.shapes())


class Meter:
    """Reads the resource use of this process and its daemon."""

    def __init__(self) -> None:
        self._daemon = Path("/proc", str(daemon_of(os.environ["WEIGHTMESH_SOCKET"])))

    def peak_bytes(self) -> int:
        texts = [(each / "status").read_text() for each in (Path("/proc/self"), self._daemon)]
        return sum(1024 * int(text.partition("VmHWM:")[2].split()[0]) for text in texts)

    def totals(self) -> dict[str, float]:
        """Returns counters that only grow, so the difference of two calls is the use in between.

        "threads_cpu_seconds" is the CPU time of all threads but the calling one, which trains. It
        stands for the cost of the library's background threads.
        """
        # The fields utime and stime.
        ticks = (self._daemon / "stat").read_text().rpartition(")")[2].split()[11:13]
        return {
            "wall_seconds": time.monotonic(),
            "threads_cpu_seconds": time.process_time() - time.thread_time(),
            "daemon_cpu_seconds": sum(map(int, ticks)) / os.sysconf("SC_CLK_TCK"),
            "sent_bytes": int((_LINK_STATISTICS / "tx_bytes").read_text()),
        }


def _connections() -> dict[str, numpy.ndarray]:
    """Returns, for each TCP connection, the bytes sent (with headers) and received."""
    counts = {}
    for line in subprocess.check_output(["ss", "-HOitn"], text=True).splitlines():
        fields = {name: int(value) for name, value in re.findall(r"(\w+):(\d+)", line)}
        sent = fields.get("bytes_sent", 0) + _HEADER_BYTES * fields.get("segs_out", 0)
        counts[" ".join(line.split()[3:5])] = numpy.array([sent, fields.get("bytes_received", 0)])
    return counts


def _control_bytes(before: dict[str, numpy.ndarray], peers: int) -> int:
    """Returns the bytes of control traffic sent since `before`.

    The two busiest connections per peer carry the weight updates, so they are left out.
    """
    moved = [now - before.get(name, 0) for name, now in _connections().items()]
    return sum(int(sent) for sent, _ in sorted(moved, key=sum)[: -2 * peers])


def _with_adam(
    arrays: list[numpy.ndarray], has_moments: bool
) -> tuple[torch.nn.Module, dict[str, torch.optim.Optimizer]]:
    """Returns a model that shares the memory of `arrays`, and the `state` for its Mesh."""
    import torch

    model = torch.nn.ParameterList(map(torch.from_numpy, arrays))
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-9)
    if has_moments:
        for parameter in model:
            parameter.grad = torch.randn_like(parameter)
            optimizer.step()
            parameter.grad = None
    return model, {"optimizer": optimizer}


def _steps(mesh: weightmesh.Mesh, arrays: list[numpy.ndarray], load: Workload) -> Iterator[int]:
    """Yields the number of each step, and then takes it."""
    random = numpy.random.default_rng(mesh.seed)
    noise = _STEP_SIZE * random.standard_normal(4 * _SLICE_WEIGHTS, numpy.float32)
    parts = [
        x.reshape(-1)[k : k + _SLICE_WEIGHTS]
        for x in arrays
        for k in range(0, x.size, _SLICE_WEIGHTS)
    ]
    for step in mesh.until(_LONG_RUN):
        yield step
        end = time.monotonic() + load.step_seconds
        for part in parts:
            part += noise[random.integers(3 * _SLICE_WEIGHTS) :][: part.size]
        time.sleep(max(end - time.monotonic(), 0))
        mesh.step()


def _train(
    mesh: weightmesh.Mesh, arrays: list[numpy.ndarray], load: Workload, meter: Meter, begun: Path
) -> dict[str, float]:
    """Trains, and returns the resource use per step in the *window*, the second half of the steps.

    The run's step can skip numbers, so the window begins anew at each step up to the middle one.
    """
    joiner_start_step = load.steps if load.joiner == "last" else load.steps // 10
    middle_step = load.steps // 2
    totals_before, window_steps = meter.totals(), 0
    connections_before = None
    for step in _steps(mesh, arrays, load):
        if step >= joiner_start_step:
            begun.touch()
        if step >= load.steps:
            break
        if step <= middle_step:
            totals_before, window_steps = meter.totals(), 0
        if step >= middle_step and connections_before is None:  # only once, as it starts a process
            connections_before = _connections()
        window_steps += 1
    used = {name: now - totals_before[name] for name, now in meter.totals().items()}
    used["control_bytes"] = _control_bytes(connections_before or {}, mesh.replicas() - 1)
    return {name: each / max(window_steps, 1) for name, each in used.items()}


def _train_until_joined(steps: Iterator[int], is_joiner: bool, joined: Path) -> None:
    """Keeps a founder training until the joiner is in the run, and has created `joined`."""
    if is_joiner:
        joined.touch()
    while not joined.exists():
        next(steps)


def main(is_joiner: bool, begun: Path, load: Workload) -> None:
    import weightmesh  # large_scenarios.py imports this file before it knows the checkout

    random = numpy.random.default_rng(0)
    arrays = [random.standard_normal(shape, numpy.float32) for shape in load.shapes()]
    for array in arrays:
        array *= _FIRST_SIZE
    named = {f"tensor{k}": array for k, array in enumerate(arrays)}
    model, state = (
        _with_adam(arrays, has_moments=not is_joiner) if load.has_joiner else (named, None)
    )
    meter = Meter()
    own_bytes = meter.peak_bytes()
    began = time.monotonic()
    # Without `start_step`, a Mesh takes a model whose optimizer has stepped for a trained one. The
    # founders then adopt the most trained weights, which can cost a sync in 32 bits. That would
    # distort the traffic and memory that "last" reports. "early" reports only the time to join,
    # and "none" has no optimizer.
    step = 0 if load.joiner == "last" else None
    with weightmesh.Mesh(model, local_steps="auto", state=state, start_step=step) as mesh:
        figures = {"start_seconds": time.monotonic() - began}
        figures.update(_train(mesh, arrays, load, meter, begun))
        figures["local_steps"] = mesh.local_steps
        began = time.monotonic()
        if load.joiner == "last":
            _train_until_joined(_steps(mesh, arrays, load), is_joiner, begun.with_name("joined"))
        elif not mesh.consensus():
            raise RuntimeError("the replicas have not agreed")
        figures["consensus_seconds"] = time.monotonic() - began
        figures["peak_bytes"] = meter.peak_bytes() - own_bytes
    print(json.dumps(figures))


if __name__ == "__main__":
    main(sys.argv[1] == "joiner", Path(sys.argv[2]), Workload(*json.loads(sys.argv[3])))
