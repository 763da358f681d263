"""The variables that tell each trainer its name, and its share of the machine."""

from __future__ import annotations

import os
import re
from typing import Mapping

from . import slurm
from .addresses import LOOPBACK, try_port


def visible_gpus(environment: Mapping[str, str]) -> list[str]:
    """As CUDA_VISIBLE_DEVICES names them."""
    if "CUDA_VISIBLE_DEVICES" in environment:
        return [name for name in environment["CUDA_VISIBLE_DEVICES"].split(",") if name]
    devices = [name for name in os.listdir("/dev") if re.fullmatch(r"nvidia\d+", name)]
    return [str(k) for k in range(len(devices))]


def _share(gpus: list[str], number: int, count: int) -> list[str]:
    return gpus[number % len(gpus) :: count]


def trainer_environments(
    common: Mapping[str, str],
    machine: str,
    count: int,
    ranks: bool,
    task: slurm.SlurmTask | None = None,
) -> list[dict[str, str]]:
    """One for each of `count` trainers. They share the cores and the GPUs, also with other tasks.

    Frameworks take RANK and WORLD_SIZE as an order to use all-reduce, so only `ranks` sets them.
    """
    on_node, tasks = (task.on_node, task.count_on_node) if task else (0, 1)
    shared = {**common, **slurm.hide_tasks(common)}
    if count * tasks > 1:
        threads = max(1, slurm.cores_of_task(common, task) // count)
        shared.setdefault("OMP_NUM_THREADS", str(threads))
    if ranks:
        shared.update(WORLD_SIZE=str(count), LOCAL_WORLD_SIZE=str(count))
        shared.update(MASTER_ADDR=LOOPBACK, MASTER_PORT=str(try_port(LOOPBACK, 0)))
        shared.setdefault("GLOO_SOCKET_IFNAME", "lo")
    gpus = visible_gpus(common)
    if tasks > 1 and len(gpus) > 1 and slurm.shares_gpus(common, len(gpus)):
        gpus = _share(gpus, on_node, tasks)
        # A script may choose its GPU by SLURM_LOCALID.
        shared.update(CUDA_VISIBLE_DEVICES=",".join(gpus), SLURM_LOCALID="0")
    environments = []
    for k in range(count):
        own = {**shared, "WEIGHTMESH_LOCAL_REPLICA": str(on_node * count + k)}
        own["WEIGHTMESH_REPLICA_PREFIX"] = f"{machine}.{k}" if count > 1 else machine
        if ranks:
            own.update(RANK=str(k), LOCAL_RANK=str(k))
        elif count > 1 and len(gpus) > 1:
            own["CUDA_VISIBLE_DEVICES"] = ",".join(_share(gpus, k, count))
        environments.append(own)
    return environments
