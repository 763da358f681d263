"""Builds the environment of each trainer: its name, and its share of the cores and GPUs.

`weightmesh run --local N` starts N *trainers*, which are copies of the user's script. Left alone,
each would use all cores and the first GPU. So the machine is divided, first among the Slurm tasks
on it, and then among the trainers of this task:

- The cores are divided by OMP_NUM_THREADS, unless the user has set that.
- The GPUs are divided by CUDA_VISIBLE_DEVICES or HIP_VISIBLE_DEVICES. With --ranks the trainers of
  one task all see the same GPUs, and choose by LOCAL_RANK.
"""

from __future__ import annotations

import os
from pathlib import Path
from collections.abc import Mapping

from ..._base.children import CHECKPOINT_GRACE_SECONDS
from ..._base.messages import say
from ..._native.library import library_path
from . import gpus, slurm
from .addresses import LOOPBACK, try_port


def _share(devices: list[str], number: int, count: int) -> list[str]:
    """Deals out the GPUs in turn to `count` takers, and returns those of taker `number`.

    If there are fewer GPUs than takers, several takers get the same one.
    """
    return devices[number % len(devices) :: count]


def rank_variables(given: Mapping[str, str]) -> dict[str, str]:
    """The variables for ranks whose process groups stay within this machine: --ranks and --ddp.

    gloo and NCCL do not encrypt, so they listen only on loopback, even if the cluster's settings
    name another interface. Python runs ddp/boot/sitecustomize.py at its start, which installs our
    hooks in PyTorch, and has the library keep other users away from those ports.
    """
    paths = str(Path(__file__).parents[2] / "ddp/boot"), given.get("PYTHONPATH")
    return {
        "GLOO_SOCKET_IFNAME": "lo",
        "NCCL_SOCKET_IFNAME": "lo",
        "PYTHONPATH": os.pathsep.join(filter(None, paths)),
        "WEIGHTMESH_RANK_LIBRARY": library_path(),
    }


def trainer_environments(
    common: Mapping[str, str],
    machine: str,
    count: int,
    ranks: bool,
    task: slurm.SlurmTask | None = None,
) -> list[dict[str, str]]:
    """Returns an environment for each of `count` trainers, based on `common`.

    `machine` is the prefix of their names. With `ranks` they form one process group, and get RANK
    and WORLD_SIZE. Otherwise those stay unset, because frameworks would start all-reduce. Under
    Slurm, `task` says how many other launches share this node.
    """
    task_on_node, tasks = (task.on_node, task.count_on_node) if task else (0, 1)
    shared = slurm.hide_tasks(common)
    # By default torchrun kills its workers 30 s after a signal, even while they write a checkpoint.
    shared.setdefault("TORCH_ELASTIC_SHUTDOWN_TIMEOUT", str(CHECKPOINT_GRACE_SECONDS))
    if count * tasks > 1:
        threads = max(1, slurm.cores_of_task(common, task) // count)
        shared.setdefault("OMP_NUM_THREADS", str(threads))
    if ranks:
        shared.update(WORLD_SIZE=str(count), LOCAL_WORLD_SIZE=str(count))
        port = str(try_port(LOOPBACK, 0))
        shared.update(MASTER_ADDR=LOOPBACK, MASTER_PORT=port, WEIGHTMESH_STORE_PORT=port)
        shared.update(rank_variables(shared))
    variable = gpus.variable(common)
    has_gpus_per_trainer = count > 1 and not ranks
    devices = gpus.visible(common) if tasks > 1 or has_gpus_per_trainer else []
    if tasks > 1 and len(devices) > 1 and slurm.shares_gpus(common, len(devices)):
        devices = _share(devices, task_on_node, tasks)
        # A script may choose its GPU by SLURM_LOCALID, and this task's GPUs now begin at 0.
        shared.update({variable: ",".join(devices), "SLURM_LOCALID": "0"})
    environments = []
    for k in range(count):
        own = {**shared, "WEIGHTMESH_LOCAL_REPLICA": str(task_on_node * count + k)}
        own["WEIGHTMESH_REPLICA_PREFIX"] = f"{machine}.{k}" if count > 1 else machine
        if ranks:
            own.update(RANK=str(k), LOCAL_RANK=str(k))
        if devices and has_gpus_per_trainer:
            own[variable] = ",".join(_share(devices, k, count))
        environments.append(own)
    if devices and has_gpus_per_trainer:
        shares = (f"trainer {k} has {own[variable]}" for k, own in enumerate(environments))
        say(f"GPUs ({variable}): {'; '.join(shares)}")
    return environments
