"""Checks the manifests without a cluster: schemas of the given versions of Kubernetes, and harmful settings.

Usage: check_manifests.py OUT VERSION...   writes each kustomization, and releases of the chart, into the folder OUT
"""

import pathlib
import sys

import yaml

import releases
from controllers import jobs_of
from manifests import combine, expand, pods_of, render
from schemas import schema_faults

FOLDER = pathlib.Path(__file__).resolve().parents[2] / "deploy/kubernetes"
KUSTOMIZATIONS = ["overlays/tcp", "overlays/tls", "overlays/ipv6", "overlays/rdma", "overlays/gpu", "overlays/sites",
                  "sidecar", "trainers", "pytorch", "ddp/job", "ddp/jobset", "ddp/runtime"]
# The components that the manual offers for both layouts.
COMPONENTS = ["tls", "metrics", "ipv6", "sites"]
# What may differ between the daemon of a DaemonSet and that of a sidecar.
OWN = ["resources", "restartPolicy"]
# These are in no namespace.
GLOBAL = ["Namespace", "PriorityClass"]


def daemon_of(objects):
    spec = pods_of(objects, nodes=1)[0].spec
    found = [c for c in spec.get("initContainers", []) + spec["containers"] if c["name"] == "weightmeshd"]
    return {key: value for key, value in found[0].items() if key not in OWN}


def daemon_set_faults(objects):
    """What the schemas allow in a DaemonSet, but harms its users."""
    priorities = {entry["metadata"]["name"]: entry["value"] for entry in objects if entry["kind"] == "PriorityClass"}
    for entry in objects:
        if entry["kind"] != "DaemonSet":
            continue
        pod = pods_of([entry], nodes=1)[0]
        pod.ip = "10.0.0.1"
        daemon = pod.spec["containers"][0]
        environment = pod.environment(daemon)
        words = [expand(argument, environment) for argument in daemon["args"]] + list(environment.values())
        if any("$(" in word for word in words):
            yield "a variable is used before it is set; a patch may have changed their order"
        if pod.spec.get("hostNetwork") and not {f"--http={pod.ip}:7475", f"--http=[{pod.ip}]:7475"} & {*words}:
            yield "HTTP is open on all networks of the node"
        has_rdma = any(name.startswith("rdma/") for name in daemon["resources"]["limits"])
        if has_rdma and not any(word.startswith("--device=") for word in words):
            yield "no --device: the daemon takes the card that has the node's address, which may have no RDMA"
        selector = pod.spec.get("nodeSelector", {})
        if len(selector) < has_rdma + ("runtimeClassName" in pod.spec):
            yield "a pod on a node without the device never starts, and stops every update: select the nodes"
        if priorities.get(pod.spec.get("priorityClassName"), 0) <= 0:
            yield "the daemon has no priority, so trainers can take its room on a node"
        if not entry["spec"].get("minReadySeconds"):
            yield "an update gives the replicas of one node no time to join again before it stops the next daemon"


def job_faults(objects):
    """Settings of a Job with which one lost pod ends the training, or a pod finds no daemon."""
    for spec in (entry["spec"] for entry in objects if entry["kind"] == "Job"):
        if "backoffLimit" in spec or "maxFailedIndexes" in spec or not spec.get("backoffLimitPerIndex"):
            yield "pods that fail end all others: give only backoffLimitPerIndex"
        ignored = [condition["type"] for rule in spec.get("podFailurePolicy", {}).get("rules", [])
                   if rule["action"] == "Ignore" for condition in rule.get("onPodConditions", [])]
        if "DisruptionTarget" not in ignored:
            yield "a pod whose node is taken away counts as a failure"
        if not any(rule["action"] == "FailIndex" and 80 in rule.get("onExitCodes", {}).get("values", [])
                   for rule in spec.get("podFailurePolicy", {}).get("rules", [])):
            yield "a pod that an operator has stopped is replaced, and resumes the job"
        pod = spec["template"]["spec"]
        if any("hostPath" in volume for volume in pod["volumes"]) and "podAffinity" not in pod.get("affinity", {}):
            yield "a pod may come to a node that has no daemon"
        host_paths = [volume["hostPath"]["type"] for volume in pod["volumes"] if "hostPath" in volume]
        if host_paths and "Socket" not in host_paths:
            yield "a pod may start before the daemon of its node, and train alone"


def main():
    out, versions = pathlib.Path(sys.argv[1]), sys.argv[2:]
    out.mkdir(parents=True, exist_ok=True)
    objects = {name: render(FOLDER / name) for name in KUSTOMIZATIONS}
    objects["ddp/trainjob"] = render(FOLDER / "ddp/trainjob") + objects["ddp/runtime"]
    objects["chart"] = releases.template()
    objects["chart+everything"] = releases.template(*releases.EVERYTHING)
    faults = []
    for component in COMPONENTS:
        both = {f"{layout}+{component}": combine(FOLDER, layout, component) for layout in ("overlays/tcp", "sidecar")}
        objects.update(both)
        of_node, of_sidecar = map(daemon_of, both.values())
        if of_node != of_sidecar or of_node == daemon_of(objects["overlays/tcp"]):
            faults.append(f"the component {component} does not change the daemons of both layouts alike")
        for name, entries in both.items():
            if len({entry["metadata"].get("namespace") for entry in entries if entry["kind"] not in GLOBAL}) != 1:
                faults.append(f"{name}: its objects are in several namespaces")
    for name, entries in objects.items():
        (out / f"{name.replace('/', '-')}.yaml").write_text(yaml.safe_dump_all(entries))
        jobs = jobs_of(entries)
        found = [*daemon_set_faults(entries), *job_faults(jobs)]
        found += [fault for entry in entries + jobs for fault in schema_faults(entry, versions)]
        faults += [f"{name}: {fault}" for fault in dict.fromkeys(found)]
    print("\n".join(faults))
    print(f"{sum(map(len, objects.values()))} objects, Kubernetes {', '.join(versions)}: {len(faults)} faults")
    sys.exit(bool(faults))


if __name__ == "__main__":
    main()
