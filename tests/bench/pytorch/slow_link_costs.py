"""Time, bytes and memory of "auto" and of torchft's streaming DiLoCo: 100 MB at 100 Mbit/s.

slow_link.py calls `report`, which starts this file on four machines:
slow_link_costs.py torchft|auto RANK FOLDER

Each machine is a network namespace on this host. A sleep stands for the GPU. Each prints its
seconds and bytes sent per step, and its peak memory per parameter beyond the model.
"""

from __future__ import annotations

import json
import os
import statistics
import sys
import time
from pathlib import Path

import torch
from job_scenarios import outputs_of
from machines import BUILD, Machines, address
from resident import daemon_of, resident_bytes
from slow_link_rivals import LIGHTHOUSE_PORT, torchft_manager
from streaming_scenarios import PretendedTraining

_MACHINES = 4
_FRAGMENTS = 10
_LOCAL_STEPS = 30
_STEP_SECONDS = 0.1
# The first steps open connections and fill buffers. The others are whole cycles of torchft.
_FIRST_STEPS = 33
_STEPS = {"torchft": 90, "auto": 450}


def report() -> None:
    script = "env", f"PYTHONPATH={os.pathsep.join(sys.path)}", sys.executable, "-B", __file__
    for method in _STEPS:
        with Machines(_MACHINES, mbit=100, queue_ms=100) as machines:
            if method == "auto":
                machines.start_daemons()
            commands = [[*script, method, k, machines.folder] for k in range(_MACHINES)]
            seconds, sent, memory = zip(*map(json.loads, outputs_of(machines, commands, BUILD)))
        print(
            f"{method:8} {1000 * statistics.mean(seconds):6.1f} ms and "
            f"{statistics.mean(sent) / 1000:5.0f} kB a step, "
            f"{max(memory):4.1f} bytes a parameter beyond the model"
        )


def _use_torchft(
    model: torch.nn.ParameterList, optimizer: torch.optim.Optimizer, rank: int
) -> object:
    """Sets up streaming DiLoCo with the longest sync delay that it allows.

    The caller must keep the result alive. The lighthouse is torchft's coordinator.
    """
    from torchft.coordination import LighthouseServer
    from torchft.local_sgd import DiLoCo

    os.environ["GLOO_SOCKET_IFNAME"] = "wire"
    lighthouse = None if rank else LighthouseServer(f"{address(0)}:{LIGHTHOUSE_PORT}", _MACHINES)
    manager = torchft_manager(model, rank, _MACHINES, address(0))
    fragments = [model[k::_FRAGMENTS] for k in range(_FRAGMENTS)]
    outer = [
        torch.optim.SGD(each.parameters(), lr=0.7, momentum=0.8, nesterov=True)
        for each in fragments
    ]
    delay = _LOCAL_STEPS // _FRAGMENTS - 1
    diloco = DiLoCo(manager, fragments, optimizer, outer, _LOCAL_STEPS, fragment_sync_delay=delay)
    return lighthouse, diloco.__enter__()


def _sent_bytes() -> int:
    return int(Path("/sys/class/net/wire/statistics/tx_bytes").read_text())


def _train(method: str, rank: int, folder: str) -> None:
    import weightmesh  # it needs the library, which the rivals of slow_link.py do without

    __import__("torchft.local_sgd")  # imported first, so that it is not measured
    training = PretendedTraining(megabytes=100, replica=rank)
    model = torch.nn.ParameterList(map(torch.from_numpy, training.weights))
    optimizer = torch.optim.AdamW(model.parameters())
    before = resident_bytes(daemon=None)
    peak = 0
    mesh = daemon = None
    if method == "torchft":
        _kept = _use_torchft(model, optimizer, rank)
    else:
        path = f"{folder}/socket-{rank}"
        mesh = weightmesh.Mesh(
            model,
            "costs",
            local_steps="auto",
            replica_name=f"r{rank}",
            replicas_min=_MACHINES,
            socket_path=path,
        )
        daemon = daemon_of(path)
    for steps in _FIRST_STEPS, _STEPS[method]:  # only the second pass is timed
        began, sent = time.monotonic(), _sent_bytes()
        for _ in range(steps):
            training.step(_STEP_SECONDS)
            optimizer.step()  # without gradients it only calls torchft
            if mesh:
                mesh.step()
            peak = max(peak, resident_bytes(daemon) - before)
    seconds, sent = time.monotonic() - began, _sent_bytes() - sent
    print(json.dumps([seconds / steps, sent / steps, peak / training.weights.size]), flush=True)
    time.sleep(5)  # the others may still need this machine
    os._exit(0)


if __name__ == "__main__":
    _train(sys.argv[1], int(sys.argv[2]), sys.argv[3])
