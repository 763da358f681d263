"""The names of a run and a replica, and the size of the run, as the job's launcher gives them."""
from __future__ import annotations

import os
import socket


def run_id() -> str:
    """The name of this job from its environment. ValueError if no name is safe.

    A name is safe if all replicas of the job find the same one, and no other job does.
    """
    environment = os.environ
    if environment.get("WEIGHTMESH_RUN_ID"):
        return environment["WEIGHTMESH_RUN_ID"]
    if environment.get("SLURM_ARRAY_JOB_ID"):
        raise ValueError(
            "run_id is missing, and this is a task of a Slurm array: if its tasks train one model, "
            "set WEIGHTMESH_RUN_ID=$SLURM_ARRAY_JOB_ID; if each trains its own, "
            "WEIGHTMESH_RUN_ID=$SLURM_JOB_ID"
        )
    if environment.get("SLURM_JOB_ID"):
        # One allocation may start several trainings, each by an srun of its own. Clusters at other
        # sites have the same numbers.
        parts = ("SLURM_CLUSTER_NAME", "SLURM_JOB_ID", "SLURM_STEP_ID")
        return ".".join(environment[part] for part in parts if environment.get(part))
    return _torchrun_id(environment)


def _torchrun_id(environment) -> str:
    name = environment.get("TORCHELASTIC_RUN_ID", "none")
    if name == "none":  # what torchrun calls every job that got no name
        raise ValueError(
            "run_id is missing: give Mesh a name that all replicas of this job share and no other job "
            "uses, or set WEIGHTMESH_RUN_ID. `weightmesh run` does that for a script, and starts its daemon; "
            "in a notebook call weightmesh.launch() first"
        )
    if environment.get("GROUP_WORLD_SIZE", "1") == "1":
        # `torchrun --standalone` draws a random name, so each machine would train its own run.
        raise ValueError(
            f"run_id is missing, and torchrun runs on this machine alone, so its name {name} may be "
            "unknown to the other machines: give Mesh a run_id, or set WEIGHTMESH_RUN_ID"
        )
    return name


def replica_name() -> str:
    """`<host name>/<number of the process on this host>`. `weightmesh run` replaces the host name by
    one that is unique in the job."""
    number = os.environ.get("LOCAL_RANK") or os.environ.get("SLURM_LOCALID") or "0"
    return f"{os.environ.get('WEIGHTMESH_REPLICA_PREFIX') or socket.gethostname()}/{number}"


def replicas_min() -> int:
    """For how many replicas the job waits. ValueError if its environment has a wrong number."""
    text = os.environ.get("WEIGHTMESH_REPLICAS_MIN") or "1"
    if not text.isdecimal() or not 1 <= int(text) < 2**32:
        raise ValueError(f"WEIGHTMESH_REPLICAS_MIN is {text!r}; it must be a whole number, 1 or more")
    return int(text)
