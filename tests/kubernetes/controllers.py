"""Turns TrainJobs and JobSets into the Jobs that their controllers would create.

It follows what Kubeflow Trainer 2.3 and 2.4 do for a runtime with the policy `torch`, and what
JobSet 0.13 does. JobSet sets no variables. It models only the fields that our manifests use, and
fails on any other field of a TrainJob.
"""

from __future__ import annotations

import copy
from typing import Any

from manifests import COMPLETION_INDEX

_ANCESTOR = "trainer.kubeflow.org/trainjob-ancestor-step"


def jobs_of(objects: list[Any]) -> list[Any]:
    """All Jobs that result from `objects`, which must include each TrainJob's runtime."""

    def of_kind(kind: str) -> list[Any]:
        return [entry for entry in objects if entry["kind"] == kind]

    runtimes = {entry["metadata"]["name"]: entry for entry in of_kind("ClusterTrainingRuntime")}
    job_sets = of_kind("JobSet")
    job_sets += [
        _job_set(each, runtimes[each["spec"]["runtimeRef"]["name"]]) for each in of_kind("TrainJob")
    ]
    return of_kind("Job") + [job for job_set in job_sets for job in _children(job_set)]


def _children(job_set: Any) -> list[Any]:
    return [
        {
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": f"{job_set['metadata']['name']}-{replicated['name']}-{index}"},
            "spec": replicated["template"]["spec"],
        }
        for replicated in job_set["spec"]["replicatedJobs"]
        for index in range(replicated["replicas"])
    ]


def _job_set(train_job: Any, runtime: Any) -> Any:
    name, trainer = train_job["metadata"]["name"], train_job["spec"]["trainer"]
    assert train_job["spec"].keys() <= {"runtimeRef", "trainer", "runtimePatches"}
    assert trainer.keys() == {"image", "args", "numNodes", "numProcPerNode"}
    assert "torch" in runtime["spec"]["mlPolicy"], "without this policy there are no variables"
    template = copy.deepcopy(runtime["spec"]["template"])
    for patch in train_job["spec"].get("runtimePatches", []):
        _merge(template, patch["trainingRuntimeSpec"]["template"])
    # The controller finds the Job by this label, and the container by its name.
    (job,) = (
        each["template"]["spec"]
        for each in template["spec"]["replicatedJobs"]
        if each["template"]["metadata"]["labels"][_ANCESTOR] == "trainer"
    )
    (container,) = (x for x in job["template"]["spec"]["containers"] if x["name"] == "node")
    job["completions"] = job["parallelism"] = trainer["numNodes"]
    container.update(image=trainer["image"], args=trainer["args"])
    index = {"fieldRef": {"fieldPath": f"metadata.annotations['{COMPLETION_INDEX}']"}}
    container["env"] += [
        {"name": "PET_NNODES", "value": str(trainer["numNodes"])},
        {"name": "PET_NPROC_PER_NODE", "value": str(trainer["numProcPerNode"])},
        {"name": "PET_NODE_RANK", "valueFrom": index},
        {"name": "PET_MASTER_ADDR", "value": f"{name}-node-0-0.{name}"},
        {"name": "PET_MASTER_PORT", "value": "29500"},
    ]
    return {"metadata": {"name": name}, "spec": template["spec"]}


def _merge(target: Any, patch: Any) -> None:
    """Applies a patch whose lists all have named items."""
    for key, value in patch.items():
        if isinstance(value, dict):
            _merge(target.setdefault(key, {}), value)
        elif isinstance(value, list):
            present = {each["name"]: each for each in target[key]}
            for item in value:
                if item["name"] in present:
                    _merge(present[item["name"]], item)
                else:
                    target[key].append(item)
        else:
            target[key] = value
