"""Reads Slurm's environment: whether this process is a task of srun, and its share of the node.

Under `srun weightmesh run train.py`, Slurm starts one `weightmesh run`, a *launch*, for each task.
The launches then find each other without --join, and divide each node's cores and GPUs.

The variables alone can mislead, because a batch script or an interactive shell inherits them
without being such a task.
"""

from __future__ import annotations

import contextlib
import dataclasses
import os
import re
from pathlib import Path
from collections.abc import Mapping
from urllib.parse import quote

from ..._base.children import ancestors

# Together these identify one srun, even on several clusters and after a requeue.
_NAME_PARTS = "SLURM_CLUSTER_NAME", "SLURM_JOB_ID", "SLURM_STEP_ID", "SLURM_RESTART_COUNT"


def _number(environment: Mapping[str, str], name: str) -> int:
    """The variable as a number, or 0 if it is not set or not a number."""
    text = environment.get(name, "")
    return int(text) if text.isdecimal() else 0


@dataclasses.dataclass(frozen=True)
class SlurmTask:
    """One of several tasks of an srun."""

    number: int  # SLURM_PROCID
    count: int
    step: str  # a name that is equal for all tasks of this srun, and for no others
    on_node: int  # its number among the tasks of its node
    count_on_node: int

    @classmethod
    def find(cls, environment: Mapping[str, str]) -> SlurmTask | None:
        """None unless srun has started several tasks, and this process belongs to one of them."""
        count = _number(environment, "SLURM_STEP_NUM_TASKS")
        if count < 2 or "SLURM_PROCID" not in environment or _only_inherits(environment):
            return None
        step = ".".join(quote(environment.get(part, "0"), safe="") for part in _NAME_PARTS)
        on_node = _number(environment, "SLURM_LOCALID")
        count_on_node = max(on_node + 1, _tasks_on_node(environment))
        return cls(_number(environment, "SLURM_PROCID"), count, step, on_node, count_on_node)


def _tasks_on_node(environment: Mapping[str, str]) -> int:
    """The number of tasks on this node. "2(x3),1" means three nodes with 2, and then one with 1."""
    node = _number(environment, "SLURM_NODEID")
    text = environment.get("SLURM_STEP_TASKS_PER_NODE", "")
    for tasks, nodes in re.findall(r"(\d+)(?:\(x(\d+)\))?", text):
        node -= int(nodes or 1)
        if node < 0:
            return int(tasks)
    return environment.get("SLURM_GTIDS", "").count(",") + 1  # the list of this node's tasks


def _only_inherits(environment: Mapping[str, str]) -> bool:
    """Whether the task variables are only inherited, by a batch script or an interactive shell."""
    for ancestor in ancestors():
        with contextlib.suppress(OSError):
            title = Path(f"/proc/{ancestor}/cmdline").read_bytes()
            if re.match(rb"slurmstepd: \[\d+\.(batch|interactive|extern)", title):
                return True
    # What is left is `srun --pty bash`, which gives the terminal to task 0.
    if "SLURM_PTY_PORT" not in environment or _number(environment, "SLURM_PROCID") > 0:
        return False
    # An interactive shell gives each command a process group of its own, unlike the task's.
    task_pid = _number(environment, "SLURM_TASK_PID")
    try:
        return task_pid == 0 or os.getpgid(task_pid) != os.getpgrp()
    except OSError:
        return True


def describe_unused_nodes(environment: Mapping[str, str]) -> str:
    """Warns if a launch that is not a task leaves allocated nodes idle. Otherwise empty."""
    nodes = _number(environment, "SLURM_JOB_NUM_NODES")
    if nodes < 2 or _number(environment, "SLURM_STEP_NUM_TASKS") == 1:
        return ""
    return (
        f"Slurm's job has {nodes} nodes, but srun has not started this launch as a task, so it "
        "trains on this node alone. For all nodes, write `srun weightmesh run`"
    )


def cores_of_task(environment: Mapping[str, str], task: SlurmTask | None) -> int:
    """The cores that this task should use. Slurm may grant fewer than it lets a process use."""
    allowed = len(os.sched_getaffinity(0))
    tasks = task.count_on_node if task else 1
    granted = _number(environment, "SLURM_CPUS_PER_TASK") if task else 0
    on_node = _number(environment, "SLURM_CPUS_ON_NODE") or allowed
    return max(1, min(allowed, granted or on_node // tasks))


def shares_gpus(environment: Mapping[str, str], visible: int) -> bool:
    """Whether the other tasks of the node see the same GPUs. Slurm can also give each its own."""
    per_task = environment.get("SLURM_GPUS_PER_TASK", "").rpartition(":")[2]  # of "[TYPE:]COUNT"
    return visible >= _number(environment, "SLURM_GPUS_ON_NODE") and per_task != str(visible)


def hide_tasks(environment: Mapping[str, str]) -> dict[str, str]:
    """The environment, changed so that no framework takes the tasks for ranks of one DDP job.

    Lightning does so unless the job is named "interactive", and accelerate if it finds PMI_SIZE.
    The real name stays available in WEIGHTMESH_SLURM_JOB_NAME.
    """
    if "SLURM_NTASKS" not in environment:
        return dict(environment)
    name = environment.get("SLURM_JOB_NAME", "")
    kept = {key: value for key, value in environment.items() if key != "PMI_SIZE"}
    return {**kept, "SLURM_JOB_NAME": "interactive", "WEIGHTMESH_SLURM_JOB_NAME": name}
